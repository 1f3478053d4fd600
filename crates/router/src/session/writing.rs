//! Recognizes the responses that show whether the server accepts writes.

use crate::members::WriteError;
use crate::wire::{self, Status};

/// What a session's writes have got since it last reported them.
#[derive(Debug, Default)]
pub(super) struct Writing {
    /// The open transaction has changed rows.
    has_written: bool,
    pub(super) has_committed: bool,
    /// A transaction has ended, whatever its statements were.
    pub(super) may_have_committed: bool,
    pub(super) error: Option<Box<WriteError>>,
}

impl Writing {
    /// Records the tag of a `CommandComplete`.
    pub(super) fn complete(&mut self, tag: &[u8], is_copy_in: bool) {
        // A `BEGIN` can follow in the same batch, so that no `ReadyForQuery` shows the end of the transaction.
        self.may_have_committed |= matches!(tag, b"CALL\0" | b"DO\0" | b"PREPARE TRANSACTION\0");
        match tag.first_chunk() {
            Some(b"INSERT" | b"UPDATE" | b"DELETE" | b"MERGE ") => {
                self.has_written |= !tag.ends_with(b" 0\0");
            }
            Some(b"COMMIT") => self.ready(Status::Idle),
            // The second tag is also that of `PREPARE TRANSACTION`.
            Some(b"ROLLBA" | b"PREPAR") => self.has_written = false,
            _ => self.has_written |= is_copy_in && !tag.ends_with(b" 0\0"),
        }
    }

    pub(super) fn ready(&mut self, status: Status) {
        if status == Status::Idle {
            self.may_have_committed = true;
            self.has_committed |= std::mem::take(&mut self.has_written);
        }
    }

    /// Records an `ErrorResponse`.
    ///
    /// The code alone does not identify the cause: a temporary file also gives 53100, and a read-only file system gives that of a missing
    /// privilege. The source file does. Its messages contain no values of the client, so they can be published.
    pub(super) fn fail(&mut self, body: &[u8]) {
        self.has_written = false;
        let field = |code| wire::field(body, code);
        let is_read_only = match (field(b'C'), field(b'F')) {
            (b"25006", b"utility.c") => true,
            // No space, an I/O error, a read-only file system, or a quota.
            (b"53100" | b"58030" | b"42501" | b"XX000", b"md.c" | b"slru.c")
                if !field(b'R').starts_with(b"mdread") =>
            {
                false
            }
            // The stop before a wraparound.
            (b"54000", b"varsup.c" | b"multixact.c") => false,
            _ => return,
        };
        self.error = Some(Box::new(WriteError {
            message: String::from_utf8_lossy(field(b'M')).replace(char::is_control, " "),
            is_read_only,
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_commit_of_changed_rows_counts() {
        for (responses, expected) in [
            ("INSERT 0 1,I", true),
            ("BEGIN,T,UPDATE 10,T,COMMIT,BEGIN,T", true),
            ("UPDATE 0,SELECT 1,COPY 5,I", false),
            ("BEGIN,DELETE 1,T", false),
            ("BEGIN,DELETE 1,T,ROLLBACK,I", false),
            ("BEGIN,DELETE 1,PREPARE TRANSACTION,I", false),
            ("INSERT 0 1,error,I", false),
        ] {
            let mut writing = Writing::default();
            for response in responses.split(',') {
                match response {
                    "I" | "T" => writing.ready(Status::read(response.as_bytes())),
                    "error" => writing.fail(b""),
                    tag => writing.complete(format!("{tag}\0").as_bytes(), false),
                }
            }
            assert_eq!(writing.has_committed, expected, "{responses}");
        }
    }

    #[test]
    fn only_errors_of_the_server_count() {
        for (code, file, routine, expected) in [
            ("53100", "md.c", "mdzeroextend", true),
            ("53100", "buffile.c", "BufFileDumpBuffer", false),
            ("53100", "pl_exec.c", "exec_stmt_raise", false),
            ("42501", "md.c", "mdopenfork", true),
            ("42501", "aclchk.c", "aclcheck_error", false),
            ("58030", "md.c", "mdreadv", false),
            ("54000", "varsup.c", "GetNewTransactionId", true),
        ] {
            let mut writing = Writing::default();
            let more = [('F', file), ('R', routine)];
            writing.fail(&wire::error("ERROR", code, "text", &more));
            assert_eq!(writing.error.is_some(), expected, "{code} {file}");
        }
    }
}
