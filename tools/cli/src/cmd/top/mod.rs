//! `luna top`: what happens on a volume now. `model` turns the replies of the daemon into tables, `view` draws them; this file has the keys.
//!
//! Invariant: the screen and the keys never wait for the daemon. It is asked by a thread of its own.

mod model;
mod view;

use anyhow::{Result, ensure};
use luna_client::{daemon, mounts};
use luna_control::Command;
use model::{Page, Sample, Screen};
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use std::io::{IsTerminal, stdin, stdout};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// Arguments of `luna top`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Keyboard shortcuts follow htop; press F1 to list them.

Examples:
  luna top /srv/vms")]
pub struct TopArgs {
    /// Mount point of the volume [default: the only Luna mount on this host]
    pub dir: Option<PathBuf>,
    /// Interval between updates
    #[arg(long, short, value_name = "TIME", default_value = "2s", value_parser = luna_client::duration::parse)]
    pub delay: Duration,
}

/// Runs the command.
pub fn run(args: &TopArgs) -> Result<()> {
    let mount = mounts::chosen(args.dir.as_deref())?;
    ensure!(stdout().is_terminal() && stdin().is_terminal(), "luna top needs a terminal; in scripts, use 'luna status --json'");
    // an error of the first request is shown as text, not inside the screen
    let first = sample(&mount.dir)?;
    let (sender, samples) = channel();
    let dir = mount.dir.clone();
    let pause = args.delay;
    std::thread::spawn(move || {
        while sender.send(sample(&dir)).is_ok() {
            std::thread::sleep(pause)
        }
    });
    let mut screen = Screen::new(mount.dir.display().to_string(), first);
    luna_client::signals::on_signal(luna_client::signals::ending_signals(), restore_and_exit)?;
    ratatui::run(|terminal| {
        loop {
            take(&samples, &mut screen);
            terminal.draw(|frame| view::draw(frame, &mut screen))?;
            if event::poll(Duration::from_millis(200))?
                && let Event::Key(key) = event::read()?
                && key.kind == KeyEventKind::Press
                && handle(key, &mut screen)
            {
                return Ok(());
            }
        }
    })
}

/// Without this, a signal would leave the terminal in raw mode.
fn restore_and_exit(signal: i32) {
    // The lock keeps the main thread from drawing again.
    let mut output = stdout().lock();
    let _ = ratatui::try_restore();
    let _ = ratatui::crossterm::execute!(output, ratatui::crossterm::cursor::Show);
    std::process::exit(128 + signal);
}

/// Asks the daemon for all that the screen shows.
fn sample(dir: &Path) -> Result<Sample> {
    Ok(Sample::new(daemon::status(dir)?, daemon::disks(dir)?, daemon::ask(dir, &Command::Contested)?.fields))
}

fn take(samples: &Receiver<Result<Sample>>, screen: &mut Screen) {
    for sample in samples.try_iter() {
        match sample {
            Ok(sample) if !screen.is_paused => screen.add(sample),
            Ok(_) => {}
            Err(e) => screen.error = Some(luna_client::failure::one_line(&e)),
        }
    }
}

/// Handles a key; the same ones as in htop. `true`: end the program.
fn handle(key: KeyEvent, s: &mut Screen) -> bool {
    if let Some(filter) = s.typing.then_some(&mut s.filter) {
        match key.code {
            KeyCode::Char(c) => filter.push(c),
            KeyCode::Backspace => _ = filter.pop(),
            KeyCode::Esc => {
                s.filter = String::new();
                s.typing = false;
            }
            _ => s.typing = false,
        }
        return false;
    }
    let is_control_c = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
    if s.shows_help {
        s.shows_help = false;
        return is_control_c;
    }
    match key.code {
        KeyCode::Char('q') | KeyCode::F(10) => return true,
        _ if is_control_c => return true,
        KeyCode::F(1) | KeyCode::Char('h' | '?') => s.shows_help = true,
        KeyCode::Tab | KeyCode::Right => s.turn(1),
        KeyCode::BackTab | KeyCode::Left => s.turn(Page::ALL.len() - 1),
        KeyCode::Up => s.row = s.row.saturating_sub(1),
        KeyCode::Down => s.row += 1,
        KeyCode::PageUp => s.row = s.row.saturating_sub(10),
        KeyCode::PageDown => s.row += 10,
        KeyCode::Home => s.row = 0,
        KeyCode::End => s.row = usize::MAX,
        KeyCode::F(4) | KeyCode::Char('\\' | '/') | KeyCode::F(3) => s.typing = true,
        KeyCode::F(6) | KeyCode::Char('>' | '.') => s.sort_by_next(),
        KeyCode::Char('I') => s.is_reversed = !s.is_reversed,
        KeyCode::Char('Z') => s.is_paused = !s.is_paused,
        KeyCode::Esc => s.filter.clear(),
        _ => {}
    }
    false
}

#[cfg(test)]
mod tests {
    use super::model::Column;
    use super::*;
    use luna_control::{Reply, locks::Contested};
    use serde_json::json;

    fn screen() -> Screen {
        let disk = |file: &str, per_s: u32| json!({ "file": file, "inode": 1, "slot": 0, "write": { "per_s": per_s }, "read": {} });
        let disks = json!({ "disks": [disk("a.raw", 10), disk("b.raw", 900), disk("c.raw", 20)] });
        Screen::new("/srv/vms".into(), Sample::new(Reply::default(), Reply::new(disks).fields, Contested::default()))
    }

    fn press(s: &mut Screen, keys: &[KeyCode]) -> bool {
        keys.iter().any(|key| handle(KeyEvent::new(*key, KeyModifiers::NONE), s))
    }

    fn first_column(s: &Screen) -> Vec<String> {
        s.rows().into_iter().map(|row| row[Column::name_at(s.page)].clone()).collect()
    }

    #[test]
    fn names_are_drawn_escaped() {
        let disks = Reply::new(json!({ "disks": [{ "file": "a\n\u{202e}b" }] })).fields;
        let mut s = Screen::new("/srv/vms".into(), Sample::new(Reply::default(), disks, Contested::default()));
        let mut terminal = ratatui::Terminal::new(ratatui::backend::TestBackend::new(160, 30)).expect("a terminal");
        terminal.draw(|frame| view::draw(frame, &mut s)).expect("drawn");
        let drawn = terminal.backend().to_string();
        assert!(drawn.contains(r"a\n\u{202e}b"), "{drawn}");
    }

    #[test]
    fn keys_sort_filter_and_quit() {
        let mut s = screen();
        assert_eq!(first_column(&s), ["b.raw", "c.raw", "a.raw"], "the busiest first");
        press(&mut s, &[KeyCode::Char('I')]);
        assert_eq!(first_column(&s), ["a.raw", "c.raw", "b.raw"]);
        assert!(!press(&mut s, &[KeyCode::F(4), KeyCode::Char('q'), KeyCode::Backspace, KeyCode::Char('c'), KeyCode::Enter]));
        assert_eq!(first_column(&s), ["c.raw"]);
        press(&mut s, &[KeyCode::Esc, KeyCode::Tab]);
        assert_eq!((s.page, s.rows().len()), (Page::Locks, 0));
        assert!(press(&mut s, &[KeyCode::Char('q')]));
    }
}
