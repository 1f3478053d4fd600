//! Reads the first lines of `primacy why`.

use std::time::Duration;

use anyhow::{Context, Result};

/// Returns the answer to a question, such as `How long`.
pub fn answer<'a>(output: &'a str, question: &str) -> Result<&'a str> {
    let line = output
        .lines()
        .find_map(|it| it.strip_prefix(question)?.strip_prefix(':'));
    Ok(line
        .with_context(|| format!("no {question:?} in {output}"))?
        .trim())
}

/// Returns the seconds of the reported outage, unless they are only a lower limit.
pub fn seconds(output: &str) -> Result<Option<f64>> {
    leading_seconds(answer(output, "How long")?)
}

/// Returns the seconds of the duration with which the text begins.
pub fn leading_seconds(text: &str) -> Result<Option<f64>> {
    let words: Vec<&str> = text.split(' ').collect();
    Ok(match words[..] {
        [minutes, "min", seconds, ..] => {
            Some(60.0 * minutes.parse::<f64>()? + seconds.parse::<f64>()?)
        }
        [seconds, "s", ..] => Some(seconds.parse()?),
        _ => None,
    })
}

/// Returns whether the reported outage equals a client's, within a second or a tenth.
pub fn agrees(output: &str, measured: Duration) -> Result<bool> {
    let measured = measured.as_secs_f64();
    Ok(seconds(output)?.is_some_and(|it| (it - measured).abs() <= (measured / 10.0).max(1.0)))
}
