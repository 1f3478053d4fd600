//! Keys as etcd's old API returns them.

use serde_json::Value;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) key: String,
    pub(super) value: Vec<u8>,
    /// The index of the request that created the key, or replaced it without a condition.
    pub(super) created: u64,
    /// The index of the last change, including TTL refreshes.
    pub(super) modified: u64,
    /// Whether the key has a TTL.
    pub(super) expires: bool,
}

impl Node {
    /// `None` for a directory.
    pub(super) fn read(node: &Value) -> Option<Self> {
        if node["dir"] == true {
            return None;
        }
        Some(Node {
            key: node["key"].as_str()?.to_owned(),
            value: node["value"].as_str().unwrap_or_default().into(),
            created: node["createdIndex"].as_u64()?,
            modified: node["modifiedIndex"].as_u64()?,
            expires: node["expiration"].is_string(),
        })
    }

    /// Returns the key, or all keys below a directory.
    pub(super) fn read_all(node: &Value) -> Vec<Self> {
        let mut found = Vec::new();
        let mut open = vec![node];
        while let Some(node) = open.pop() {
            found.extend(Self::read(node));
            open.extend(node["nodes"].as_array().into_iter().flatten());
        }
        found
    }
}

/// Returns the directory that contains all keys with the prefix. It ends with a slash, because the permissions that Patroni needs cover
/// only paths below it.
pub(super) fn directory(prefix: &str) -> &str {
    let end = prefix.rfind('/').map_or(0, |slash| slash + 1);
    &prefix[..end]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn keys_are_found_in_all_directories() {
        let leader = json!({"key": "/a/leader", "value": "pg1", "expiration": "2026-12-24T17:03:50Z", "ttl": 30,
            "modifiedIndex": 6, "createdIndex": 4});
        let members = json!({"key": "/a/members", "dir": true, "nodes": [
            {"key": "/a/members/pg1", "value": "", "modifiedIndex": 7, "createdIndex": 7}]});
        let answer = json!({"key": "/a", "dir": true, "nodes": [leader, members, {"key": "/a/empty", "dir": true}]});
        let mut found = Node::read_all(&answer);
        found.sort_by(|a, b| a.key.cmp(&b.key));
        let found: Vec<_> = found.iter().map(|it| (&*it.key, it.expires)).collect();
        assert_eq!(found, [("/a/leader", true), ("/a/members/pg1", false)]);
    }

    #[test]
    fn directories_of_prefixes() {
        for (prefix, expected) in [
            ("/a/b/", "/a/b/"),
            ("/a/b/c", "/a/b/"),
            ("/a", "/"),
            ("", ""),
        ] {
            assert_eq!(directory(prefix), expected);
        }
    }
}
