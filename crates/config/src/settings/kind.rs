use std::fmt;

use itertools::Itertools;

/// What a value must be. `--validate-config` checks it, unless it is [`Kind::Unchecked`].
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Text,
    /// Text that is not empty.
    Name,
    Path,
    /// Words as in a shell.
    Command,
    Bool,
    /// A boolean for which every non-empty string is true, including `"false"`.
    Flag,
    Map,
    Integer,
    IntegerIn(i64, i64),
    /// An integer or numeric string with this minimum.
    Number(i64),
    /// An integer or numeric string in this range.
    NumberIn(i64, i64),
    /// Whole seconds, as a number or string, with this minimum.
    Seconds(i64),
    /// Bytes, as a number or string, with this minimum.
    Bytes(i64),
    /// Seconds, or text with a unit of time.
    Duration,
    /// Bytes, or a string with a memory unit, with this minimum.
    Size(&'static str),
    /// Seconds greater than 0, possibly fractional.
    Positive,
    /// Seconds of at least 0, possibly fractional.
    PositiveOrZero,
    /// One of these words.
    Word(&'static [&'static str]),
    /// One of these words in upper or lower case.
    AnyCase(&'static [&'static str]),
    /// A non-empty list.
    List(&'static Kind),
    Either(&'static [Kind]),
    /// Options of a program: names, and mappings of a name to a value.
    Options,
    /// Ports of a service in Kubernetes.
    Ports,
    /// A port, or text with ports that are separated by commas.
    PortList,
    MemberName,
    /// Address and port on which the agent can listen.
    Listen,
    /// Like `Listen`, with several addresses.
    ListenList,
    /// Address that other hosts can use.
    PublicAddress,
    /// Address that accepts connections.
    Reachable,
    ReachableList,
    /// A possibly empty list of addresses. One that accepts no connection is only a warning.
    AllReachable,
    IpAddress,
    SynchronousMode,
    WatchdogMode,
    LogFormat,
    StackSize,
    /// Patroni's `--validate-config` accepts any value, and so does Primacy's.
    Unchecked(&'static Kind),
    /// A former name of the setting with this key.
    OldName(&'static str),
}

impl Kind {
    /// Returns the kind of value, whether or not it is checked.
    pub(crate) fn value(&self) -> &Kind {
        match self {
            Kind::Unchecked(kind) => kind.value(),
            kind => kind,
        }
    }
}

/// Type and range, as in the reference.
impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range = |f: &mut fmt::Formatter<'_>, noun: &str, min: i64| match min {
            i64::MIN..0 => f.write_str(noun),
            min => write!(f, "{noun}, at least {min}"),
        };
        let words = |f: &mut fmt::Formatter<'_>, words: &[&str]| {
            let words = words.iter().map(|word| format!("`{word}`")).join(", ");
            f.write_str(&words)
        };
        match self {
            Kind::Text | Kind::Name | Kind::MemberName => f.write_str("text"),
            Kind::Path => f.write_str("path"),
            Kind::Command => f.write_str("command"),
            Kind::Bool | Kind::Flag => f.write_str("true or false"),
            Kind::Map => f.write_str("mapping"),
            Kind::Integer => f.write_str("integer"),
            Kind::IntegerIn(min, i64::MAX) | Kind::NumberIn(min, i64::MAX) | Kind::Number(min) => {
                range(f, "integer", *min)
            }
            Kind::IntegerIn(min, max) | Kind::NumberIn(min, max) => {
                write!(f, "integer, {min} to {max}")
            }
            Kind::Seconds(min) => range(f, "seconds", *min),
            Kind::Bytes(min) => range(f, "bytes", *min),
            Kind::Duration => f.write_str("duration, such as `30min`"),
            Kind::Size(min) => write!(f, "size, at least `{min}`"),
            Kind::Positive => f.write_str("seconds, also with a fraction"),
            Kind::PositiveOrZero => f.write_str("seconds, also with a fraction, or 0"),
            Kind::Word(known) | Kind::AnyCase(known) => words(f, known),
            Kind::List(item) => f.write_str(match item {
                Kind::Text => "list of texts",
                Kind::Integer => "list of integers",
                Kind::Map => "list of mappings",
                _ => "list",
            }),
            Kind::Either(kinds) => {
                let kinds = kinds.iter().join(", or ");
                f.write_str(&kinds)
            }
            Kind::Options => f.write_str("list of options"),
            Kind::Ports => f.write_str("list of mappings"),
            Kind::PortList => f.write_str("port, or ports with commas"),
            Kind::Listen | Kind::PublicAddress | Kind::Reachable => f.write_str("address and port"),
            Kind::ListenList => f.write_str("addresses and port"),
            Kind::ReachableList | Kind::AllReachable => f.write_str("list of addresses and ports"),
            Kind::IpAddress => f.write_str("IP address"),
            Kind::SynchronousMode => f.write_str("true, false, or `quorum`"),
            Kind::WatchdogMode => words(f, &["automatic", "required", "off"]),
            Kind::LogFormat => f.write_str("text, or list of names"),
            Kind::StackSize => f.write_str("integer"),
            Kind::Unchecked(kind) => kind.fmt(f),
            Kind::OldName(key) => write!(f, "as `{key}`"),
        }
    }
}
