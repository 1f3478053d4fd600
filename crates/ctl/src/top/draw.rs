//! The layout of one frame.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use primacy_client::check::{distinct_routers, router_line};
use primacy_client::observe::rows;
use primacy_client::observe::snapshot::Snapshot;
use primacy_model::{JournalRecord, Severity};
use ratatui::Frame;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Borders, Paragraph, Row, Table, TableState};
use unicode_width::UnicodeWidthStr;

use super::extension::{Extras, Panel};
use super::view::View;
use crate::render::journal_sentence;

/// Minimum width at which the journal and an extension's report are side by side.
const WIDE: u16 = 130;

type Lines = Vec<Line<'static>>;

pub(super) fn draw(frame: &mut Frame, view: &mut View, snapshot: &Snapshot, extras: &Extras) {
    let Rect { width, height, .. } = frame.area();
    let length = |lines: usize, max: u16| Length(u16::try_from(lines).unwrap_or(max).min(max));
    // The footer gets its space first: a question must always be visible.
    let footer = footer_lines(view, extras, width);
    let [body, footer_area] =
        Layout::vertical([Fill(1), length(footer.len(), height)]).areas(frame.area());
    frame.render_widget(Paragraph::new(footer), footer_area);

    let (problems_title, problems) = problem_lines(snapshot, width);
    let status = extras
        .status
        .as_ref()
        .map(|it| (&it.title, panel_lines(it, width)));
    let routers = distinct_routers(snapshot.members.values().flat_map(|it| &it.routers));
    let incident = snapshot
        .incident()
        .map(|it| wrap("! ".red().bold(), &it.to_string(), width))
        .unwrap_or_default();
    let [
        incident_area,
        headline,
        members,
        routers_area,
        problems_area,
        status_area,
        rest,
    ] = Layout::vertical([
        length(incident.len(), height / 8),
        Length(1),
        length(snapshot.members.len() + 2, height / 2),
        length(routers.len() + usize::from(!routers.is_empty()), height / 5),
        length(problems.len() + 1, height / 3),
        length(
            status.as_ref().map_or(0, |(_, lines)| lines.len() + 1),
            height,
        ),
        Fill(1),
    ])
    .areas(body);
    let title = format!(" {} ", view.title).reversed();
    frame.render_widget(
        (title + format!(" {}", rows::headline(snapshot)).into()).bold(),
        headline,
    );
    frame.render_widget(Paragraph::new(incident).bold(), incident_area);
    draw_members(frame, members, view, snapshot, extras);
    let lines = routers.iter().map(|it| router_line(it).into()).collect();
    let routers_title = format!("Routers: {}", routers.len());
    draw_section(frame, routers_area, &routers_title, lines);
    draw_section(frame, problems_area, &problems_title, problems);
    if let Some((title, lines)) = status {
        draw_section(frame, status_area, title, lines);
    }
    let Some(report) = &extras.report else {
        let journal = journal_lines(view, snapshot, extras, width);
        return draw_journal(frame, rest, journal, &mut view.scroll);
    };
    let [journal_area, report_area] = match width >= WIDE {
        true => Layout::horizontal([Fill(2), Fill(3)])
            .spacing(2)
            .areas(rest),
        false => Layout::vertical([Fill(2), Fill(3)]).areas(rest),
    };
    let journal = journal_lines(view, snapshot, extras, journal_area.width);
    draw_journal(frame, journal_area, journal, &mut 0);
    let mut lines = panel_lines(report, report_area.width);
    view.scroll = view.scroll.clamp(0, hidden_lines(&lines, report_area));
    draw_section(
        frame,
        report_area,
        &report.title,
        lines.split_off(view.scroll.unsigned_abs()),
    );
}

fn draw_members(frame: &mut Frame, area: Rect, view: &View, snapshot: &Snapshot, extras: &Extras) {
    let mut widths = rows::COLUMNS.map(str::len);
    let mut table = Vec::new();
    for (name, status) in &snapshot.members {
        let cells = rows::member(snapshot, status, extras.notes.get(name.as_str()));
        for (width, cell) in widths.iter_mut().zip(&cells) {
            *width = cell.width().max(*width);
        }
        table.push(match status.state().as_str() {
            _ if status.silence.is_some() => Row::new(cells).red(),
            "running" if status.is_primary() => Row::new(cells).bold(),
            "streaming" => Row::new(cells),
            _ => Row::new(cells).yellow(),
        });
    }
    let [fixed @ .., _notes] =
        widths.map(|width| Length(u16::try_from(width).unwrap_or(area.width)));
    let table = Table::new(table, fixed.into_iter().chain([Fill(1)]))
        .header(Row::new(rows::COLUMNS).dim())
        .column_spacing(if area.width > 90 { 2 } else { 1 })
        .highlight_symbol("> ")
        .block(heading("Members"));
    let mut state = TableState::new().with_selected(view.selected_row(snapshot));
    frame.render_stateful_widget(table, area, &mut state);
}

fn draw_journal(frame: &mut Frame, area: Rect, mut lines: Lines, scroll: &mut isize) {
    let hidden = hidden_lines(&lines, area);
    *scroll = (*scroll).clamp(-hidden, 0);
    let title = match scroll {
        0 => "Journal",
        _ => "Journal (End shows the newest entries)",
    };
    draw_section(
        frame,
        area,
        title,
        lines.split_off((hidden + *scroll).unsigned_abs()),
    );
}

fn draw_section(frame: &mut Frame, area: Rect, title: &str, lines: Lines) {
    frame.render_widget(Paragraph::new(lines).block(heading(title)), area);
}

fn heading(title: &str) -> Block<'static> {
    Block::new()
        .borders(Borders::TOP)
        .title(format!("─ {title} "))
}

/// Returns the number of lines that do not fit below the heading.
fn hidden_lines(lines: &Lines, area: Rect) -> isize {
    let visible = usize::from(area.height.saturating_sub(1));
    lines.len().saturating_sub(visible).cast_signed()
}

fn problem_lines(snapshot: &Snapshot, width: u16) -> (String, Lines) {
    let problems = rows::problems(snapshot);
    let lines = problems.iter().flat_map(|problem| {
        let label = format!("{:8} {} ", problem.severity, problem.member);
        let label = match problem.severity {
            Severity::Critical => label.red().bold(),
            Severity::Warning => label.yellow(),
            Severity::Acknowledged => label.dim(),
        };
        let since = problem.since.map(|at| format!(" (since {})", time(at)));
        wrap(
            label,
            &(problem.to_string() + &since.unwrap_or_default()),
            width,
        )
    });
    (format!("Problems: {}", problems.len()), lines.collect())
}

fn journal_lines(view: &View, snapshot: &Snapshot, extras: &Extras, width: u16) -> Lines {
    let mut records: Vec<&JournalRecord> = snapshot
        .journal
        .iter()
        .chain(&snapshot.observations)
        .chain(&extras.events)
        .collect();
    records.sort_by_key(|record| record.at);
    let mut lines = Lines::new();
    for record in records {
        let label = format!("{} {} ", time(record.at), record.member);
        let bullet = format!("{}- ", " ".repeat(label.width()));
        lines.extend(wrap(label.dim(), &journal_sentence(record), width));
        for reason in record.reasons.iter().filter(|_| view.shows_reasons) {
            let text = reason.to_string();
            lines.extend(wrap(bullet.clone().into(), &text, width));
        }
    }
    lines
}

fn panel_lines(panel: &Panel, width: u16) -> Lines {
    let style = match panel.is_alarming {
        true => Style::new().red().bold(),
        false => Style::new(),
    };
    styled_lines(&panel.text, style, width)
}

fn footer_lines(view: &View, extras: &Extras, width: u16) -> Lines {
    if let Some(action) = &view.question {
        let text = format!("{}? {} [y/N]", action.title, action.consequence);
        return styled_lines(&text, Style::new().yellow().reversed(), width);
    }
    let message = view.message.as_deref().unwrap_or_default();
    let mut lines = styled_lines(message, Style::new().bold(), width);
    for keys in [extras.keys, &view.keys()]
        .into_iter()
        .filter(|keys| !keys.is_empty())
    {
        let mut line = Line::default();
        for (key, label) in keys {
            if line.width() + key.width() + label.width() < usize::from(width) {
                line.extend([key.reversed(), format!(" {label}  ").into()]);
            }
        }
        lines.push(line);
    }
    lines
}

fn styled_lines(text: &str, style: Style, width: u16) -> Lines {
    let lines = text
        .lines()
        .flat_map(|line| wrap(Span::default(), line, width));
    lines.map(|line| line.style(style)).collect()
}

/// Breaks the text between words, and indents further lines below the label. Control characters become spaces.
fn wrap(label: Span<'static>, text: &str, width: u16) -> Lines {
    let indent = label.width();
    let mut parts: Vec<String> = Vec::new();
    for word in text.split(|c: char| c == ' ' || c.is_control()) {
        match parts.last_mut() {
            Some(part) if indent + part.width() + word.width() < usize::from(width) => {
                part.extend([" ", word])
            }
            _ => parts.push(word.to_owned()),
        }
    }
    let labels = std::iter::once(label).chain(std::iter::repeat(" ".repeat(indent).into()));
    labels
        .zip(parts)
        .map(|(label, part)| label + part.into())
        .collect()
}

/// Formats local time, with the date unless it is today.
fn time(at: Timestamp) -> String {
    let zone = TimeZone::system();
    let (at, now) = (zone.to_datetime(at), zone.to_datetime(Timestamp::now()));
    at.strftime(if at.date() == now.date() {
        "%T"
    } else {
        "%F %T"
    })
    .to_string()
}
