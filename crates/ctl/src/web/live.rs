//! Sends an open page its new content as server-sent events.

use std::collections::HashMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::response::sse::Event;
use futures_util::Stream;
use futures_util::stream::unfold;
use maud::Markup;
use serde_json::Value;
use tokio::time::{Instant, sleep};

/// Minimum time between two events. The script takes five seconds without one for a lost console.
const INTERVAL: Duration = Duration::from_millis(400);
/// A long page gets one part in this many of the console's time.
const RENDER_FACTOR: u32 = 4;

/// Each event is a JSON array of the page's pieces, or `null` if nothing has changed.
pub(super) fn events(
    render: impl Fn() -> Markup + Send + 'static,
) -> impl Stream<Item = Result<Event, Infallible>> {
    let start = (render, String::new(), Duration::ZERO);
    unfold(start, |(render, before, pause)| async move {
        sleep(pause).await;
        let began = Instant::now();
        let page = render().into_string();
        let event = Event::default().data(difference(&before, &page).to_string());
        let pause = INTERVAL.max(began.elapsed() * RENDER_FACTOR);
        Some((Ok(event), (render, page, pause)))
    })
}

/// A piece that the previous event had is sent as its index there. Otherwise, one changed lag would transfer a thousand rows.
fn difference(before: &str, page: &str) -> Value {
    if before == page {
        return Value::Null;
    }
    let known: HashMap<&str, usize> = before.split_inclusive("</tr>").zip(0..).collect();
    let piece = |piece: &str| {
        known
            .get(piece)
            .map_or_else(|| Value::from(piece), |index| Value::from(*index))
    };
    page.split_inclusive("</tr>").map(piece).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_new_rows_are_sent() {
        assert_eq!(
            difference("a</tr>b</tr>c", "b</tr>d</tr>c"),
            json!([1, "d</tr>", 2])
        );
        assert_eq!(difference("a", "a"), Value::Null);
    }
}
