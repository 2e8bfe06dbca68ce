//! Combines ascending lists of ranges, in constant memory.

use super::source::Ranges;
use anyhow::Result;
use luna_client::snapshots::changes::Range;
use std::iter::Peekable;

/// The next range of a list, which stays in it. An error is taken out.
fn peek(list: &mut Peekable<Ranges<'_>>) -> Result<Option<Range>> {
    list.next_if(Result::is_err).transpose()?;
    Ok(list.peek().and_then(|range| range.as_ref().ok().copied()))
}

/// All offsets that any of the lists has, as ranges with data.
pub(super) fn union<'a>(lists: Vec<Ranges<'a>>) -> Ranges<'a> {
    let mut lists = Vec::from_iter(lists.into_iter().map(Iterator::peekable));
    let mut next = move || -> Result<Option<Range>> {
        let firsts = lists.iter_mut().map(peek).collect::<Result<Vec<_>>>()?;
        let Some(offset) = firsts.into_iter().flatten().map(|range| range.offset).min() else { return Ok(None) };
        let mut end = offset;
        loop {
            let before = end;
            for list in &mut lists {
                while let Some(range) = peek(list)?.filter(|range| range.offset <= end) {
                    end = end.max(range.end());
                    list.next();
                }
            }
            if end == before {
                return Ok(Some(Range { offset, length: end - offset, has_data: true }));
            }
        }
    };
    Box::new(std::iter::from_fn(move || next().transpose()))
}

/// Splits `ranges` into the parts that lie within `data`, and holes.
pub(super) fn classified<'a>(mut ranges: Ranges<'a>, data: Ranges<'a>) -> Ranges<'a> {
    let mut data = data.peekable();
    let mut rest = None;
    let mut next = move || -> Result<Option<Range>> {
        let Some(range) = rest.take().map(Ok).or_else(|| ranges.next()).transpose()? else { return Ok(None) };
        while peek(&mut data)?.is_some_and(|stored| stored.end() <= range.offset) {
            data.next();
        }
        let (boundary, has_data) = match peek(&mut data)? {
            Some(stored) if stored.offset <= range.offset => (stored.end(), true),
            Some(stored) => (stored.offset, false),
            None => (range.end(), false),
        };
        let end = boundary.min(range.end());
        rest = (end < range.end()).then(|| Range { offset: end, length: range.end() - end, has_data });
        Ok(Some(Range { offset: range.offset, length: end - range.offset, has_data }))
    };
    Box::new(std::iter::from_fn(move || next().transpose()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fastrand::Rng;

    fn random_list(rng: &mut Rng) -> Vec<Range> {
        let mut list = Vec::<Range>::new();
        for _ in 0..rng.usize(..8) {
            list.push(Range { offset: list.last().map_or(0, Range::end) + rng.u64(..12), length: rng.u64(1..9), has_data: true });
        }
        list
    }

    #[test]
    fn the_union_has_each_offset_once_and_the_data_decides_its_kind() -> Result<()> {
        for seed in 0..500 {
            let mut rng = Rng::with_seed(seed);
            let lists = [(); 4].map(|()| random_list(&mut rng));
            let boxed = |list: &Vec<Range>| Box::new(list.clone().into_iter().map(Ok)) as Ranges<'_>;
            let has = |list: &Vec<Range>, offset: u64| list.iter().any(|range| (range.offset..range.end()).contains(&offset));
            let found = classified(union(lists[1..].iter().map(boxed).collect()), boxed(&lists[0])).collect::<Result<Vec<_>>>()?;
            let found = Vec::from_iter(found.iter().flat_map(|range| (range.offset..range.end()).map(|offset| (offset, range.has_data))));
            let expected = (0..200).filter(|offset| lists[1..].iter().any(|list| has(list, *offset)));
            assert_eq!(found, Vec::from_iter(expected.map(|offset| (offset, has(&lists[0], offset)))), "seed {seed}");
        }
        Ok(())
    }
}
