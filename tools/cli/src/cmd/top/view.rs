//! Draws the screen of `luna top`.

use super::model::{Column, Page, Screen};
use luna_client::escape::escaped;
use luna_client::size::human;
use luna_control::counters::TimeOf;
use luna_health::verdict::Health;
use ratatui::Frame;
use ratatui::layout::{Alignment, Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Clear, Paragraph, Row, Table, TableState};

/// The latency table: what it says, the time in the status, indented if it is a part of the first two.
const LATENCY: [(&str, TimeOf); 7] = [
    ("application reads", |t| t.read.as_ref()),
    ("application writes", |t| t.write.as_ref()),
    ("  waiting for locks", |t| t.lock_wait.as_ref()),
    ("  waiting for the journal", |t| t.journal_wait.as_ref()),
    ("LUN: reads", |t| t.lun_read.as_ref()),
    ("LUN: writes", |t| t.lun_write.as_ref()),
    ("LUN: flushes and FUA writes", |t| t.lun_flush.as_ref()),
];

const HELP: &str = "Tab  Left  Right    next or previous table
Up  Down  PgUp  PgDn  Home  End    scroll
F3  F4  /    filter the rows; Esc clears the filter
F6  >    sort by the next column
I    reverse the sort order
Z    pause or resume updates
q  F10    quit

Latencies are measured on this host. Application reads and writes
include the time spent in Luna and on the LUN. The LUN rows also
include background I/O.";

pub(super) fn draw(frame: &mut Frame<'_>, s: &mut Screen) {
    let (health, problems) = s.health();
    let mut lines: Vec<Line<'_>> = vec![heading(s, health)];
    lines.extend(
        problems
            .iter()
            .take(2)
            .flat_map(|p| [Line::from(format!("why  {}", escaped(&p.why))), Line::from(format!("do   {}", escaped(&p.action)))]),
    );
    if let Some(error) = &s.error {
        lines.push(Line::from(escaped(error)).red());
    }
    let [top, middle, tabs, table, footer] = Layout::vertical([
        Constraint::Length(lines.len() as u16),
        Constraint::Length(LATENCY.len() as u16 + 2),
        Constraint::Length(1),
        Constraint::Min(3),
        Constraint::Length(1),
    ])
    .areas(frame.area());
    frame.render_widget(Paragraph::new(lines), top);
    let [latency, meters] = Layout::horizontal([Constraint::Length(65), Constraint::Min(10)]).areas(middle);
    draw_latency(frame, s, latency);
    draw_meters(frame, s, meters);
    let page = |p: &Page| {
        let name = Span::from(format!(" {p:?} "));
        if *p == s.page { name.reversed().bold() } else { name }
    };
    frame.render_widget(Line::from(Page::ALL.iter().map(page).collect::<Vec<_>>()), tabs);
    draw_table(frame, s, table);
    draw_footer(frame, s, footer);
    if s.shows_help {
        let [middle] = Layout::vertical([Constraint::Length(14)]).flex(ratatui::layout::Flex::Center).areas(frame.area());
        let [area] = Layout::horizontal([Constraint::Length(74)]).flex(ratatui::layout::Flex::Center).areas(middle);
        frame.render_widget(Clear, area);
        frame.render_widget(Paragraph::new(HELP).block(Block::bordered().title(" Keys ")), area);
    }
}

fn heading(s: &Screen, health: Health) -> Line<'static> {
    let color = match health {
        Health::Ok => Color::Green,
        Health::Recovering | Health::Degraded => Color::Yellow,
        Health::Stopped => Color::Red,
    };
    let status = &s.now.status;
    let members = status.members.len();
    let label = if status.volume.label.is_empty() { &status.volume.lun } else { &status.volume.label };
    let paused = if s.is_paused { "  (paused: press Z to resume)" } else { "" };
    Line::from(vec![
        Span::styled(format!(" {health} "), Style::new().fg(Color::Black).bg(color).add_modifier(Modifier::BOLD)),
        Span::from(escaped(format!("  {label} on {}, {members} hosts{paused}", s.dir))),
    ])
}

fn draw_latency(frame: &mut Frame<'_>, s: &Screen, area: Rect) {
    let rows = LATENCY.iter().map(|(name, kind)| {
        let r = s.rate(*kind);
        let shown = |n: f64, digits: usize| if r.per_s > 0.0 { format!("{n:>9.digits$}") } else { format!("{:>9}", "-") };
        Row::new([(*name).to_owned(), shown(r.per_s, 0), shown(r.average_ms, 3), shown(r.p99_ms, 3)])
    });
    let widths = [Constraint::Length(31), Constraint::Length(9), Constraint::Length(10), Constraint::Length(9)];
    let heads = Row::new(["", "  PER SEC", "AVERAGE ms", "   P99 ms"]).bold();
    frame.render_widget(Table::new(rows, widths).header(heads), area);
}

fn draw_meters(frame: &mut Frame<'_>, s: &Screen, area: Rect) {
    let status = &s.now.status;
    let space = status.space.clone().unwrap_or_default();
    let journal = status.journal.clone().unwrap_or_default();
    let lease = status.lease.clone().unwrap_or_default();
    let total = space.total_bytes as f64;
    let margin = lease.margin_ms as f64;
    let meters = [
        ("space", total - space.free_bytes as f64, total, format!("{} free", human(space.free_bytes))),
        ("journal", journal.used_blocks as f64, journal.total_blocks as f64, String::new()),
        ("lease", margin, lease.length_ms as f64, format!("{:.1} s left", margin / 1000.0)),
    ];
    let width = usize::from(area.width).saturating_sub(11).min(40);
    if width < 16 {
        return;
    }
    let meter = |(name, part, all, label): (&str, f64, f64, String)| {
        let ratio = if all > 0.0 { (part / all).clamp(0.0, 1.0) } else { 0.0 };
        let label = if label.is_empty() { format!("{:.0} %", ratio * 100.0) } else { label };
        let filled = (ratio * width as f64).round() as usize;
        // the label covers the end of the bar, as in htop
        let bar: String = (0..width.saturating_sub(label.len())).map(|at| if at < filled { '|' } else { ' ' }).collect();
        let color = if name == "lease" || ratio < 0.8 { Color::Green } else { Color::Red };
        Line::from(vec![Span::from(format!("{name:<8}[")), Span::from(bar).fg(color), Span::from(label).bold(), Span::from("]")])
    };
    let mut lines = vec![Line::default()];
    lines.extend(meters.into_iter().map(meter));
    frame.render_widget(Paragraph::new(lines), area);
}

fn draw_table(frame: &mut Frame<'_>, s: &mut Screen, area: Rect) {
    let columns = Column::of(s.page);
    let rows = s.rows();
    s.row = s.row.min(rows.len().saturating_sub(1));
    let cell = |column: &Column, text: &str| {
        let line = Line::from(escaped(text));
        if column.is_number { line.alignment(Alignment::Right) } else { line }
    };
    let heads = columns.iter().enumerate().map(|(n, c)| if n == s.sorted_by { cell(c, c.title).underlined() } else { cell(c, c.title) });
    let widths = columns.iter().map(|c| if c.width == 0 { Constraint::Min(10) } else { Constraint::Length(c.width) });
    let body = rows.iter().map(|row| Row::new(columns.iter().zip(row).map(|(c, text)| cell(c, text)).collect::<Vec<_>>()));
    let table =
        Table::new(body, widths).header(Row::new(heads.collect::<Vec<_>>()).reversed()).row_highlight_style(Style::new().reversed());
    frame.render_stateful_widget(table, area, &mut TableState::default().with_selected(Some(s.row)));
}

fn draw_footer(frame: &mut Frame<'_>, s: &Screen, area: Rect) {
    if s.typing || !s.filter.is_empty() {
        let cursor = if s.typing { "_" } else { "  (Esc: clear)" };
        return frame.render_widget(Line::from(format!("Filter: {}{cursor}", s.filter)), area);
    }
    let keys = [("F1", "Help"), ("Tab", "Next table"), ("F4", "Filter"), ("F6", "Sort by"), ("F10", "Quit")];
    let spans = keys.iter().flat_map(|(key, what)| [Span::from(*key), Span::from(format!("{what:<10}")).reversed()]);
    frame.render_widget(Line::from(spans.collect::<Vec<_>>()), area);
}
