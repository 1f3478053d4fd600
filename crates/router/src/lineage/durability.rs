//! How far a commit has come when its client learns of it.

const SETTING: &[u8] = b"synchronous_commit";

/// A group of values of `synchronous_commit`. A greater one promises less.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Durability {
    /// The commit has waited for the synchronous standbys, if there are any.
    #[default]
    Replicated,
    Local,
    Unflushed,
}

impl Durability {
    pub(crate) const ALL: [Self; 3] = [Self::Replicated, Self::Local, Self::Unflushed];

    /// Reads a value of the setting. An unusual spelling promises nothing.
    pub(crate) fn of(value: &[u8]) -> Self {
        match &value.to_ascii_lowercase()[..] {
            b"on" | b"true" | b"yes" | b"remote_write" | b"remote_apply" => Self::Replicated,
            b"local" => Self::Local,
            _ => Self::Unflushed,
        }
    }

    pub(crate) fn is_setting(name: &[u8]) -> bool {
        name.eq_ignore_ascii_case(SETTING)
    }

    /// Finds the setting in the parameters of a startup packet, or in their `options`.
    pub(crate) fn in_parameters(parameters: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(parameters).replace("synchronous-", "synchronous_");
        let words: Vec<_> = text.split(['\0', ' ', '=']).collect();
        let values = words.windows(2).filter(|pair| {
            let name = pair[0].trim_start_matches("-c").trim_start_matches('-');
            Self::is_setting(name.as_bytes())
        });
        values.map(|pair| Self::of(pair[1].as_bytes())).max()
    }
}
