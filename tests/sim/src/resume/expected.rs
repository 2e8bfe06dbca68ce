//! What an application may find in the image.
//!
//! Invariant: it finds the last acknowledged value of each cell and attribute. An older one since the last flush is allowed only while the
//! writer has no daemon, or after the writer has been told of a loss.

use super::finding::{Kind, Verdict};
use super::request::{Attribute, MAX_CELLS, Request};
use luna_fs::op::Attr;

/// A cell or an attribute.
#[derive(Clone, Debug, Default)]
struct Value {
    latest: u8,
    /// The other values since the last flush.
    unflushed: Vec<u8>,
    writer: usize,
    /// The last change may be lost, and its application has had an error.
    is_doubtful: bool,
}

impl Value {
    fn is_certain(&self, serving: &[usize]) -> bool {
        !self.is_doubtful && serving.contains(&self.writer)
    }

    fn allows(&self, found: u8, serving: &[usize]) -> bool {
        let may_be_older = !self.is_certain(serving) && self.unflushed.contains(&found);
        found == self.latest || may_be_older
    }
}

pub(super) struct Expected {
    cells: Vec<Value>,
    attributes: [Value; Attribute::ALL.len()],
    /// An application has set the modification time after the last change of the content.
    pub(super) has_chosen_mtime: bool,
}

impl Expected {
    pub(super) fn new() -> Self {
        Self { cells: vec![Value::default(); MAX_CELLS], attributes: Default::default(), has_chosen_mtime: false }
    }

    fn values(&mut self) -> impl Iterator<Item = &mut Value> {
        self.cells.iter_mut().chain(&mut self.attributes)
    }

    pub(super) fn note_change(&mut self, host: usize, request: &Request, is_acknowledged: bool) {
        let (changed, new) = match request.clone() {
            Request::Write(range, value) => (&mut self.cells[range], value),
            Request::Zero(range, _) => (&mut self.cells[range], 0),
            Request::Truncate(size) => (&mut self.cells[size..], 0),
            Request::Set(attribute, value) => (std::slice::from_mut(&mut self.attributes[attribute as usize]), value),
            Request::Open(_) | Request::Read | Request::Sync | Request::Lock | Request::Unlock => return,
        };
        for value in changed {
            value.unflushed.push(std::mem::replace(&mut value.latest, new));
            value.writer = host;
            value.is_doubtful = !is_acknowledged;
        }
        match request {
            Request::Set(attribute, _) => self.has_chosen_mtime |= *attribute == Attribute::Mtime,
            _ => self.has_chosen_mtime = false,
        }
    }

    pub(super) fn note_flush(&mut self, serving: &[usize]) {
        self.values().filter(|value| value.is_certain(serving)).for_each(|value| value.unflushed.clear());
    }

    /// The image was reported as lost on this host.
    pub(super) fn note_loss(&mut self, host: usize) {
        self.values().for_each(|value| value.is_doubtful |= value.writer == host);
    }

    pub(super) fn note_rollback(&mut self, content: &[u8]) {
        self.cells = content.iter().map(|latest| Value { latest: *latest, ..Value::default() }).collect();
        self.has_chosen_mtime = false;
    }

    pub(super) fn check(&self, content: &[u8], attr: &Attr, serving: &[usize]) -> Verdict {
        for (index, (found, cell)) in content.iter().zip(&self.cells).enumerate() {
            if !cell.allows(*found, serving) {
                return Kind::WrongData.found(format!("cell {index} has {found} instead of {cell:?}"));
            }
        }
        for (attribute, value) in Attribute::ALL.into_iter().zip(&self.attributes) {
            let is_known = match attribute {
                Attribute::Mtime => self.has_chosen_mtime && value.is_certain(serving),
                Attribute::Mode | Attribute::Owner => true,
            };
            let found = attribute.of(attr);
            if is_known && !found.is_some_and(|found| value.allows(found, serving)) {
                return Kind::WrongAttributes.found(format!("{attribute:?} is {found:?} instead of {value:?}"));
            }
        }
        Ok(())
    }
}
