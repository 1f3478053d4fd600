//! Prepares a client's statement again, just before its first use on a new server.
//!
//! `Parse` resolves names, checks access to schemas, and converts literals. So it must run in the client's transaction, with its local
//! role, settings, and temporary tables.

use super::cursor::begins_with;
use super::frame;
use super::link::Link;
use super::obstacle::Obstacle;
use super::parameters::CONTEXT_NAMES;
use super::script::Script;
use super::statements::{PLACEHOLDER_TYPES, has_literal};
use super::transaction::Course;
use super::{Halt, Session};
use crate::wire::{self, request, response};

impl Session {
    pub(super) async fn prepare(&mut self, link: &mut Link, name: &[u8]) -> Result<(), Halt> {
        let Some(error) = self.try_to_prepare(link, name).await? else {
            return Ok(());
        };
        let query = frame::split(&self.requests.kept).filter(|(tag, ..)| *tag == request::QUERY);
        // The statements before the `EXECUTE` would have run, and later requests may rely on a `BEGIN` among them.
        if query.is_some_and(|(_, text, _)| has_several_statements(text)) {
            let message = format!(
                "the prepared statement {:?} cannot be prepared again on {}, and its request has other statements: {}",
                String::from_utf8_lossy(name),
                link.server.name,
                String::from_utf8_lossy(wire::field(&error, b'M'))
            );
            return Err(self.abandon(Obstacle::Statement.id(), message));
        }
        let is_query = query.is_some();
        let error = match &self.tracker.exchange.course {
            Course::Lost(lost) => lost,
            Course::Committed => return Err(self.unrepeatable_commit()),
            _ => &error,
        };
        wire::put(self.responses.outgoing.queue(), response::ERROR, &[error]);
        self.tracker.exchange.skip_batch();
        // The server skips up to a `Sync`, and would not answer a `Query`.
        if is_query {
            self.requests.replace_first(request::SYNC, b"");
        }
        Ok(())
    }

    /// Returns the error for the client's request, if the server's transaction has failed.
    async fn try_to_prepare(
        &mut self,
        link: &mut Link,
        name: &[u8],
    ) -> Result<Option<Vec<u8>>, Halt> {
        // `DEALLOCATE` may have removed the statement, and `PREPARE` may have reused its name.
        if self.tracker.exchange.state.is_changed && !name.is_empty() {
            let mut script = Script::inserted();
            script.describe(name);
            let reply = self.insert(link, script.flush()).await?;
            if reply.error.is_some() {
                return Ok(reply.error);
            } else if reply.types != PLACEHOLDER_TYPES {
                self.tracker.exchange.state.statements.remove(name);
                return Ok(None);
            }
        }
        let state = &mut self.tracker.exchange.state;
        let present = state.context();
        let Some(statement) = state
            .statements
            .get(name)
            .filter(|it| !it.definition.is_empty())
        else {
            let message = format!(
                "the prepared statement {:?} did not survive the move to {}: it is too large, or its PREPARE has failed there",
                String::from_utf8_lossy(name),
                link.server.name
            );
            return Err(self.abandon(Obstacle::Statement.id(), message));
        };
        let (text, columns) = (statement.text(), statement.columns);
        let definition = statement.types.as_ref().map_or_else(
            || statement.definition.clone(),
            |types| [text, b"\0", types].concat(),
        );
        // Other statements convert nothing in `Parse`, and some must be the first of their transaction.
        let is_query = text.trim_ascii_start().starts_with(b"(")
            || [
                "select", "insert", "update", "delete", "merge", "with", "values", "call",
            ]
            .iter()
            .any(|word| begins_with(text, word));
        let first = statement
            .context
            .clone()
            .filter(|first| is_query && has_literal(text) && Some(first) != present.as_ref());

        let mut script = Script::inserted();
        for (setting, value) in CONTEXT_NAMES
            .iter()
            .zip(first.iter().flat_map(|first| first.iter()))
        {
            script.run(
                "SELECT pg_catalog.current_setting($1), pg_catalog.set_config($1, $2, true)",
                &[setting.as_bytes(), value],
            );
        }
        // The placeholder must stay if this fails.
        script.rehearse(&definition);
        let rehearsal = self.insert(link, script.flush()).await?;
        if rehearsal.error.is_some() {
            return Ok(rehearsal.error);
        }
        let mut script = Script::inserted();
        if columns.is_some() && columns != rehearsal.columns {
            script.fail("a prepared statement has other columns");
            self.insert(link, script.flush()).await?;
            // Drivers recognize this error by its routine, and prepare the statement again.
            return Ok(Some(wire::error(
                "ERROR",
                "0A000",
                "cached plan must not change result type",
                &[('R', "RevalidateCachedQuery")],
            )));
        }
        script.prepare(name, &definition);
        for (setting, value) in CONTEXT_NAMES.iter().zip(
            rehearsal
                .results
                .iter()
                .flatten()
                .filter_map(|row| row.first()),
        ) {
            script.run(
                "SELECT pg_catalog.set_config($1, $2, true)",
                &[setting.as_bytes(), value],
            );
        }
        let error = self.insert(link, script.flush()).await?.error;
        if let Some(statement) = self.tracker.exchange.state.statements.get(name) {
            statement.is_pending = error.is_some();
        }
        Ok(error)
    }
}

/// A semicolon in a literal counts too.
fn has_several_statements(text: &[u8]) -> bool {
    let is_end = |byte: &&u8| byte.is_ascii_whitespace() || b";\0".contains(byte);
    text.iter()
        .rev()
        .skip_while(is_end)
        .any(|byte| *byte == b';')
}
