use serde_json::Value;
use serde_json::map::Entry;

use super::text::python_str;
use crate::Map;

/// Applies `overlay` to `target`: null deletes a key, mappings merge, and other values replace the old ones if their text differs. Returns
/// whether anything changed.
pub fn patch(target: &mut Map, overlay: &Map) -> bool {
    let mut changed = false;
    for (key, value) in overlay {
        match target.entry(key.as_str()) {
            Entry::Vacant(_) if value.is_null() => {}
            Entry::Vacant(vacant) => {
                vacant.insert(value.clone());
                changed = true;
            }
            Entry::Occupied(occupied) if value.is_null() => {
                changed |= !occupied.shift_remove().is_null();
            }
            Entry::Occupied(mut occupied) => match (occupied.get_mut(), value) {
                (Value::Object(old), Value::Object(new)) => changed |= patch(old, new),
                (old, new @ Value::Object(_)) => {
                    *old = new.clone();
                    changed = true;
                }
                (old, new) if python_str(old) != python_str(new) => {
                    *old = new.clone();
                    changed = true;
                }
                _ => {}
            },
        }
    }
    changed
}

/// Returns the overlay with which [`patch`] turns `old` into `new`.
pub fn difference(old: &Map, new: &Map) -> Map {
    let removed = old.keys().filter(|key| !new.contains_key(*key));
    let mut overlay: Map = removed.map(|key| (key.clone(), Value::Null)).collect();
    for (key, value) in new {
        let change = match (old.get(key), value) {
            (Some(old), new) if old == new => continue,
            (Some(Value::Object(old)), Value::Object(new)) => difference(old, new).into(),
            _ => value.clone(),
        };
        overlay.insert(key.clone(), change);
    }
    overlay
}

/// Compares two configurations: mappings recursively, and other values by their text.
pub fn same(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Object(a), Value::Object(b)) => {
            a.len() == b.len()
                && a.iter()
                    .all(|(key, value)| b.get(key).is_some_and(|other| same(value, other)))
        }
        (Value::Object(_), _) | (_, Value::Object(_)) => false,
        (a, b) => python_str(a) == python_str(b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn difference_is_a_patch_in_both_directions() {
        let map = |value: Value| value.as_object().cloned().unwrap();
        let old = map(json!({"a": 1, "b": {"c": 2, "d": 3}, "e": {"f": 4}}));
        let new = map(json!({"a": 1, "b": {"c": 5, "g": [6]}, "e": 7, "h": {"i": 8}}));
        for (from, to) in [(&old, &new), (&new, &old)] {
            let (mut patched, overlay) = (from.clone(), difference(from, to));
            patch(&mut patched, &overlay);
            assert_eq!(&patched, to);
            assert!(!overlay.contains_key("a"));
        }
    }

    #[test]
    fn patching() {
        for (target, overlay, result, changed) in [
            (json!({"a": 1}), json!({"a": null}), json!({}), true),
            (json!({"a": null}), json!({"a": null}), json!({}), false),
            (json!({}), json!({"a": null}), json!({}), false),
            (
                json!({}),
                json!({"a": {"b": null}}),
                json!({"a": {"b": null}}),
                true,
            ),
            (
                json!({"a": {"b": 1}}),
                json!({"a": {"c": 2}}),
                json!({"a": {"b": 1, "c": 2}}),
                true,
            ),
            (
                json!({"a": {"b": 1}}),
                json!({"a": {"b": 1}}),
                json!({"a": {"b": 1}}),
                false,
            ),
            (json!({"a": 5}), json!({"a": "5"}), json!({"a": 5}), false),
            (
                json!({"a": [1, 2]}),
                json!({"a": [3]}),
                json!({"a": [3]}),
                true,
            ),
            (
                json!({"a": 5}),
                json!({"a": {"b": 1}}),
                json!({"a": {"b": 1}}),
                true,
            ),
            (
                json!({"a": {"b": 1}}),
                json!({"a": 5}),
                json!({"a": 5}),
                true,
            ),
            (
                json!({"a": {}}),
                json!({"a": "{}"}),
                json!({"a": {}}),
                false,
            ),
        ] {
            let mut patched = target.as_object().unwrap().clone();
            assert_eq!(
                patch(&mut patched, overlay.as_object().unwrap()),
                changed,
                "{overlay}"
            );
            assert_eq!(Value::Object(patched), result);
        }
    }

    #[test]
    fn sameness() {
        for (a, b, expected) in [
            (json!(2), json!("2"), true),
            (json!(true), json!("True"), true),
            (json!(true), json!("true"), false),
            (json!([1]), json!(["1"]), false),
            (json!({"a": 1, "b": 2}), json!({"b": "2", "a": 1}), true),
            (json!({"a": 1}), json!({"a": 1, "b": null}), false),
            (json!({}), json!("{}"), false),
        ] {
            assert_eq!(same(&a, &b), expected, "{a} {b}");
        }
    }
}
