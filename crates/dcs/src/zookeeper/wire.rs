//! ZooKeeper's protocol: requests, responses, and the records in them.

use primacy_config::local::ZookeeperAcl as Acl;

/// Operations that are sent.
pub(super) mod operation {
    pub(crate) const CREATE: i32 = 1;
    pub(crate) const DELETE: i32 = 2;
    pub(crate) const EXISTS: i32 = 3;
    pub(crate) const GET_DATA: i32 = 4;
    pub(crate) const SET_DATA: i32 = 5;
    pub(crate) const PING: i32 = 11;
    pub(crate) const GET_CHILDREN: i32 = 12;
    pub(crate) const CHECK: i32 = 13;
    pub(crate) const MULTI: i32 = 14;
    pub(crate) const AUTHENTICATE: i32 = 100;
    pub(crate) const SASL: i32 = 102;
    pub(crate) const CLOSE_SESSION: i32 = -11;
    /// Stands for a failed operation in the result of a multi.
    pub(crate) const ERROR: i32 = -1;
}

/// Error codes that mean something to the store.
pub(super) mod error {
    pub(crate) const RUNTIME_INCONSISTENCY: i32 = -2;
    pub(crate) const NO_NODE: i32 = -101;
    pub(crate) const NO_AUTH: i32 = -102;
    pub(crate) const BAD_VERSION: i32 = -103;
    pub(crate) const NODE_EXISTS: i32 = -110;
    pub(crate) const NOT_EMPTY: i32 = -111;
    pub(crate) const SESSION_EXPIRED: i32 = -112;
    pub(crate) const INVALID_ACL: i32 = -114;
    pub(crate) const AUTH_FAILED: i32 = -115;
    pub(crate) const SESSION_MOVED: i32 = -118;
    pub(crate) const SASL_REQUIRED: i32 = -124;

    /// Returns the name of an error as ZooKeeper's manual has it.
    pub(crate) fn name(code: i32) -> String {
        let name = match code {
            NO_AUTH => "NoAuth",
            INVALID_ACL => "InvalidACL",
            AUTH_FAILED => "AuthFailed",
            SESSION_EXPIRED => "SessionExpired",
            SESSION_MOVED => "SessionMoved",
            SASL_REQUIRED => "SessionClosedRequireAuth",
            -6 => "Unimplemented",
            -8 => "BadArguments",
            -108 => "NoChildrenForEphemerals",
            -125 => "QuotaExceeded",
            -127 => "ThrottledOp",
            _ => return format!("error {code}"),
        };
        name.to_owned()
    }
}

/// Appends records to a message.
#[derive(Default)]
pub(super) struct Encoder(pub(super) Vec<u8>);

impl Encoder {
    pub(super) fn int(mut self, value: i32) -> Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    pub(super) fn long(mut self, value: i64) -> Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    pub(super) fn bool(mut self, value: bool) -> Self {
        self.0.push(value.into());
        self
    }

    pub(super) fn bytes(self, value: &[u8]) -> Self {
        // Servers refuse messages above 1 MiB, long before a length overflows.
        let mut encoder = self.int(i32::try_from(value.len()).unwrap_or(i32::MAX));
        encoder.0.extend(value);
        encoder
    }

    pub(super) fn text(self, value: &str) -> Self {
        self.bytes(value.as_bytes())
    }

    pub(super) fn acls(self, acls: &[Acl]) -> Self {
        let count = i32::try_from(acls.len()).unwrap_or(i32::MAX);
        acls.iter().fold(self.int(count), |encoder, acl| {
            encoder.int(acl.permissions).text(&acl.scheme).text(&acl.id)
        })
    }
}

/// Reads records from a message. `None`: the message is shorter than it should be.
pub(super) struct Decoder<'a>(pub(super) &'a [u8]);

impl<'a> Decoder<'a> {
    pub(super) fn int(&mut self) -> Option<i32> {
        self.take().map(i32::from_be_bytes)
    }

    pub(super) fn long(&mut self) -> Option<i64> {
        self.take().map(i64::from_be_bytes)
    }

    pub(super) fn bool(&mut self) -> Option<bool> {
        self.take::<1>().map(|[byte]| byte != 0)
    }

    /// A negative length stands for no value.
    pub(super) fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(self.int()?).unwrap_or(0);
        let (value, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(value)
    }

    pub(super) fn text(&mut self) -> Option<String> {
        Some(String::from_utf8_lossy(self.bytes()?).into_owned())
    }

    pub(super) fn texts(&mut self) -> Option<Vec<String>> {
        let count = self.int()?;
        (0..count).map(|_| self.text()).collect()
    }

    pub(super) fn stat(&mut self) -> Option<Stat> {
        let (_created, modified) = (self.long()?, self.long()?);
        let (_created_at, _modified_at) = (self.long()?, self.long()?);
        let (version, children_version, _acl_version) = (self.int()?, self.int()?, self.int()?);
        let (owner, _length) = (self.long()?, self.int()?);
        Some(Stat {
            modified,
            version,
            children_version,
            owner,
            children_modified: {
                let _children = self.int()?;
                self.long()?
            },
        })
    }

    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (value, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*value)
    }
}

/// Metadata of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stat {
    /// The transaction that wrote the value.
    pub(super) modified: i64,
    /// Writes since the node was created.
    pub(super) version: i32,
    /// Creations and deletions of children.
    pub(super) children_version: i32,
    /// The session that owns an ephemeral node, otherwise 0.
    pub(super) owner: i64,
    /// The last transaction that created or deleted a child, or the node itself.
    pub(super) children_modified: i64,
}

/// One operation of a multi.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Check {
        path: String,
        version: i32,
    },
    Create {
        path: String,
        value: Vec<u8>,
        is_ephemeral: bool,
    },
    Set {
        path: String,
        value: Vec<u8>,
        version: i32,
    },
    Delete {
        path: String,
        version: i32,
    },
}

impl Operation {
    pub(super) fn path(&self) -> &str {
        let (Operation::Check { path, .. }
        | Operation::Create { path, .. }
        | Operation::Set { path, .. }
        | Operation::Delete { path, .. }) = self;
        path
    }
}

/// Returns the path by which the servers know a node.
pub(super) fn absolute(root: &str, path: &str) -> String {
    match path {
        "/" if !root.is_empty() => root.to_owned(),
        _ => format!("{root}{path}"),
    }
}

/// The body of a multi. Created nodes get these ACLs.
pub(super) fn multi(root: &str, operations: &[Operation], acls: &[Acl]) -> Vec<u8> {
    let header = |encoder: Encoder, kind, path| {
        let encoder = encoder.int(kind).bool(false).int(-1);
        encoder.text(&absolute(root, path))
    };
    let body = operations
        .iter()
        .fold(Encoder::default(), |encoder, operation| match operation {
            Operation::Check { path, version } => {
                header(encoder, operation::CHECK, path).int(*version)
            }
            Operation::Create {
                path,
                value,
                is_ephemeral,
            } => header(encoder, operation::CREATE, path)
                .bytes(value)
                .acls(acls)
                .int((*is_ephemeral).into()),
            Operation::Set {
                path,
                value,
                version,
            } => header(encoder, operation::SET_DATA, path)
                .bytes(value)
                .int(*version),
            Operation::Delete { path, version } => {
                header(encoder, operation::DELETE, path).int(*version)
            }
        });
    body.int(operation::ERROR).bool(true).int(-1).0
}

/// Reads the result of a multi: the transaction that wrote its nodes, if it wrote any, or the code of the error that
/// prevented all of it. Only writes of values report the transaction, creations do not.
pub(super) fn multi_result(body: &[u8]) -> Option<Result<Option<i64>, i32>> {
    let mut decoder = Decoder(body);
    let (mut written, mut failed) = (None, None);
    loop {
        let (kind, is_last, _) = (decoder.int()?, decoder.bool()?, decoder.int()?);
        if is_last {
            return Some(failed.map_or(Ok(written), Err));
        }
        match kind {
            operation::ERROR => match decoder.int()? {
                // The operations beside the one that failed.
                0 | error::RUNTIME_INCONSISTENCY => {}
                code => failed = Some(code),
            },
            operation::CREATE => drop(decoder.text()?),
            operation::SET_DATA => written = Some(decoder.stat()?.modified),
            _ => {}
        }
    }
}
