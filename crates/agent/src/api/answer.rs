//! Answers to requests, in the same forms as Patroni's.

use std::borrow::Cow;

use primacy_model::api::replies;
use primacy_model::json_line;
use primacy_net::Bytes;
use serde_json::Value;

/// A response, without the headers that the server adds to all responses.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Answer {
    /// Only a status line.
    Status(u16),

    Text {
        code: u16,
        text: Bytes,
        content_type: &'static str,
        headers: Headers,
    },

    /// An HTML error page.
    Page(ErrorPage),
    /// Close the connection without a response. The text is the reason, for the log.
    Dropped(String),
}

pub(crate) const JSON: &str = "application/json";

/// Additional headers of one response.
pub(crate) type Headers = Vec<(&'static str, String)>;

/// The errors that are answered with a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ErrorPage {
    /// 400: the body cannot be used.
    BadRequest,
    /// 409: a concurrent write came first.
    Conflict,
    /// 411: a body is needed.
    LengthRequired,
    /// 413: the body is larger than anything that this API takes.
    TooLarge,
    /// 501: no handler for this method and path. patronictl matches the text.
    UnsupportedMethod(String),
    /// 502: the value in the store is missing or unusable.
    BadGateway,
    /// 503: there is no configuration to change.
    Unavailable,
}

impl Answer {
    pub(crate) fn new(code: u16, content_type: &'static str, text: impl Into<Bytes>) -> Self {
        Answer::Text {
            code,
            text: text.into(),
            content_type,
            headers: Headers::new(),
        }
    }

    /// A text with the usual content type.
    pub(crate) fn text(code: u16, text: impl Into<Bytes>) -> Self {
        Answer::new(code, "text/html", text)
    }

    pub(crate) fn json(code: u16, document: impl Into<Value>) -> Self {
        Answer::new(code, JSON, json_line(&document.into()))
    }

    /// The status code; 0 when the connection is dropped.
    pub(crate) fn code(&self) -> u16 {
        match self {
            Answer::Status(code) | Answer::Text { code, .. } => *code,

            Answer::Page(page) => page.code(),
            Answer::Dropped(_) => 0,
        }
    }

    /// Adds a header if the variant has headers.
    pub(crate) fn with_header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        if let Answer::Text { headers, .. } = &mut self {
            headers.push((name, value.into()));
        }
        self
    }
}

impl ErrorPage {
    pub(crate) fn code(&self) -> u16 {
        match self {
            ErrorPage::BadRequest => 400,
            ErrorPage::Conflict => 409,
            ErrorPage::LengthRequired => 411,
            ErrorPage::TooLarge => 413,
            ErrorPage::UnsupportedMethod(_) => 501,
            ErrorPage::BadGateway => 502,
            ErrorPage::Unavailable => 503,
        }
    }

    /// The reason, in the status line and on the page.
    pub(crate) fn reason(&self) -> Cow<'static, str> {
        Cow::Borrowed(match self {
            ErrorPage::BadRequest => "Bad Request",
            ErrorPage::Conflict => "Conflict",
            ErrorPage::LengthRequired => "Length Required",
            ErrorPage::TooLarge => "Request Entity Too Large",
            ErrorPage::UnsupportedMethod(method) => {
                return Cow::Owned(format!("Unsupported method ('{method}')"));
            }
            ErrorPage::BadGateway => "Bad Gateway",
            ErrorPage::Unavailable => "Service Unavailable",
        })
    }

    fn explanation(&self) -> &'static str {
        match self {
            ErrorPage::BadRequest => "Bad request syntax or unsupported method",
            ErrorPage::Conflict => "Request conflict",
            ErrorPage::LengthRequired => "Client must specify Content-Length",
            ErrorPage::TooLarge => "Entity is too large",
            ErrorPage::UnsupportedMethod(_) => replies::UNSUPPORTED,
            ErrorPage::BadGateway => "Invalid responses from another server/proxy",
            ErrorPage::Unavailable => "The server cannot process the request due to a high load",
        }
    }

    pub(crate) fn html(&self) -> String {
        let (code, explanation) = (self.code(), self.explanation());
        let reason = escape(&self.reason());
        format!(
            "<!DOCTYPE HTML>\n\
             <html lang=\"en\">\n\
             \x20   <head>\n\
             \x20       <meta charset=\"utf-8\">\n\
             \x20       <title>Error response</title>\n\
             \x20   </head>\n\
             \x20   <body>\n\
             \x20       <h1>Error response</h1>\n\
             \x20       <p>Error code: {code}</p>\n\
             \x20       <p>Message: {reason}.</p>\n\
             \x20       <p>Error code explanation: {code} - {explanation}.</p>\n\
             \x20   </body>\n\
             </html>\n"
        )
    }
}

/// Escapes the method, which the client controls. Like Patroni, it leaves quotation marks unchanged.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Patroni's page for a POST to an unknown path has 357 bytes, and patronictl matches its message.
    #[test]
    fn page_is_the_originals() {
        let page = ErrorPage::UnsupportedMethod("POST".into());
        assert_eq!(page.html().len(), 357);
        assert!(
            page.html()
                .contains("<p>Message: Unsupported method ('POST').</p>\n")
        );
        assert!(
            page.html()
                .contains("501 - Server does not support this operation.</p>")
        );
    }

    #[test]
    fn pages_say_what_went_wrong() {
        for (page, code, reason, explanation) in [
            (ErrorPage::Conflict, 409, "Conflict", "Request conflict"),
            (
                ErrorPage::BadGateway,
                502,
                "Bad Gateway",
                "Invalid responses from another server/proxy",
            ),
            (
                ErrorPage::Unavailable,
                503,
                "Service Unavailable",
                "The server cannot process the request due to a high load",
            ),
        ] {
            let html = page.html();
            for line in [
                format!("<p>Error code: {code}</p>"),
                format!("<p>Message: {reason}.</p>"),
                format!("<p>Error code explanation: {code} - {explanation}.</p>"),
            ] {
                assert!(html.contains(&line), "{line} in {html}");
            }
        }
    }

    #[test]
    fn page_does_not_carry_markup_of_the_client() {
        let page = ErrorPage::UnsupportedMethod("<b>&".into());
        assert!(page.html().contains("('&lt;b&gt;&amp;')"));
    }
}
