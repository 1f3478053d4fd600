use serde_json::Value;

use super::{Options, address, files};
use crate::scalar::{parse_bool, parse_int_in, parse_real, python_str};
use crate::settings::Kind;

/// One thing wrong with a value.
pub(super) struct Fault {
    /// The rest of the path, for an item of a list: `.0`.
    pub(super) below: String,
    /// The value as shown in the message.
    pub(super) shown: String,
    pub(super) text: String,
    /// This is a type error. Other faults take precedence over it.
    is_type: bool,
}

/// Returns what is wrong with a value.
pub(super) fn check(value: &Value, kind: &Kind, options: Options) -> Vec<Fault> {
    let fault = |text: String, is_type| {
        vec![Fault {
            below: String::new(),
            shown: python_str(value),
            text,
            is_type,
        }]
    };
    let typed = |right: bool, name: &str| match right {
        true => Vec::new(),
        false => fault(format!("is not {name}"), true),
    };
    let ruled = |result: Result<(), String>| match result {
        Ok(()) => Vec::new(),
        Err(detail) => fault(format!("didn't pass validation: {detail}"), false),
    };
    let require = |right: bool, text: &str| ruled(right.then_some(()).ok_or(text.into()));
    let wrong = |right: bool| require(right, "Wrong value");
    let is_integer = value.is_i64() || value.is_u64() || value.is_boolean();
    let integer = value.as_i64().unwrap_or(i64::MAX);
    let in_range = |min: i64, max: i64, unit| {
        wrong(parse_int_in(value, unit).is_some_and(|number| (min..=max).contains(&number)))
    };
    let text = |check: fn(&str, Options) -> Result<(), String>| match value {
        Value::String(text) => ruled(check(text, options)),
        _ => typed(false, "a string"),
    };
    match kind {
        Kind::Unchecked(_) | Kind::OldName(_) => Vec::new(),
        Kind::Text | Kind::Path | Kind::Command => typed(value.is_string(), "a string"),
        Kind::Bool | Kind::Flag => typed(value.is_boolean(), "a boolean"),
        Kind::Map => typed(value.is_object(), "a dictionary"),
        Kind::Integer => typed(is_integer, "an integer"),
        Kind::IntegerIn(..) | Kind::StackSize if !is_integer => typed(false, "an integer"),
        // As in Python, a boolean passes the integer type check, but it is not a valid value.
        Kind::IntegerIn(..) | Kind::StackSize if value.is_boolean() => wrong(false),
        Kind::IntegerIn(min, max) => wrong((*min..=*max).contains(&integer)),
        Kind::StackSize => wrong(integer >= 65_536 && integer % 65_536 == 0),
        Kind::NumberIn(min, max) => in_range(*min, *max, None),
        Kind::Number(min) | Kind::Seconds(min) | Kind::Bytes(min) => in_range(*min, i64::MAX, None),
        Kind::Duration => in_range(0, i64::MAX, Some("s")),
        Kind::Size(min) => {
            let min = parse_int_in(&Value::from(*min), Some("B")).unwrap_or(0);
            in_range(min, i64::MAX, Some("B"))
        }
        Kind::Positive => wrong(parse_real(value).is_some_and(|number| number > 0.0)),
        Kind::PositiveOrZero => wrong(parse_real(value).is_some_and(|number| number >= 0.0)),
        Kind::Word(words) => wrong(words.iter().any(|word| value == *word)),
        Kind::AnyCase(words) => {
            let text = python_str(value);
            wrong(words.iter().any(|word| text.eq_ignore_ascii_case(word)))
        }
        Kind::Name => text(|name, _| {
            (!name.is_empty())
                .then_some(())
                .ok_or("must not be empty".into())
        }),
        Kind::PortList => match value {
            Value::String(ports) => wrong(crate::address::is_port_list(ports)),
            _ => check(value, &Kind::IntegerIn(1, 65_535), options),
        },
        Kind::MemberName => text(files::member_name),
        Kind::Listen => text(address::listen),
        Kind::ListenList => text(address::listen_list),
        Kind::PublicAddress => text(address::public),
        Kind::Reachable => text(address::reachable),
        Kind::ReachableList => match value {
            Value::String(text) => ruled(
                text.split(',')
                    .try_for_each(|part| address::reachable(part.trim(), options)),
            ),
            _ => worst([
                typed(false, "a string"),
                check(value, &Kind::List(&Kind::Reachable), options),
            ]),
        },
        Kind::AllReachable => match value.as_array() {
            None => typed(false, "an array"),
            Some(items) => ruled(
                items
                    .iter()
                    .try_for_each(|item| address::well_formed(&python_str(item))),
            ),
        },
        Kind::IpAddress => {
            let text = python_str(value);
            worst([
                ruled(address::ipv4(&text, options)),
                ruled(address::ipv6(&text, options)),
            ])
        }
        Kind::List(item) => match value.as_array() {
            None => typed(false, "a list"),
            Some(items) if items.is_empty() => fault("is an empty list".into(), false),
            Some(items) => items
                .iter()
                .enumerate()
                .flat_map(|(index, value)| {
                    check(value, item, options)
                        .into_iter()
                        .map(move |mut fault| {
                            fault.below.insert_str(0, &format!(".{index}"));
                            fault
                        })
                })
                .collect(),
        },
        Kind::Options => {
            const OPTION: Kind = Kind::Either(&[Kind::Text, Kind::Map]);
            check(value, &Kind::List(&OPTION), options)
        }
        Kind::Ports => ports(value, options),
        Kind::Either(kinds) => worst(kinds.iter().map(|kind| check(value, kind, options))),
        Kind::SynchronousMode => {
            let right =
                parse_bool(value).is_some() || python_str(value).eq_ignore_ascii_case("quorum");
            require(right, "invalid value for synchronous_mode")
        }
        Kind::WatchdogMode => match value {
            Value::Bool(false) => Vec::new(),
            Value::Bool(true) => wrong(false),
            Value::String(mode) => wrong(["off", "automatic", "required"].contains(&mode.as_str())),
            _ => ruled(Err("expected type is not a string".into())),
        },
        Kind::LogFormat => ruled(log_format(value)),
    }
}

/// Returns nothing if one of the alternatives has no faults. Otherwise returns the faults, without those of a wrong type if
/// there are others.
fn worst(alternatives: impl IntoIterator<Item = Vec<Fault>>) -> Vec<Fault> {
    let mut faults = Vec::new();
    for found in alternatives {
        if found.is_empty() {
            return found;
        }
        faults.extend(found);
    }
    if faults.iter().any(|fault| !fault.is_type) {
        faults.retain(|fault| !fault.is_type);
    }
    faults
}

/// Checks `kubernetes.ports`. A fault shows the whole element, whichever part of it is wrong.
fn ports(value: &Value, options: Options) -> Vec<Fault> {
    let elements = match value.as_array() {
        Some(elements) if elements.iter().all(Value::is_object) && !elements.is_empty() => elements,
        _ => return check(value, &Kind::List(&Kind::Map), options),
    };
    let mut faults = Vec::new();
    for (index, element) in elements.iter().enumerate() {
        for (key, kind) in [("name", Kind::Text), ("port", Kind::IntegerIn(0, 65_535))] {
            let found = match element.get(key) {
                Some(value) => check(value, &kind, options),
                None => vec![Fault {
                    below: String::new(),
                    shown: String::new(),
                    text: "is not defined.".into(),
                    is_type: true,
                }],
            };
            faults.extend(found.into_iter().map(|fault| Fault {
                below: format!(".{index}.{key}"),
                shown: python_str(element),
                ..fault
            }));
        }
    }
    faults
}

fn log_format(value: &Value) -> Result<(), String> {
    let items = match value {
        Value::String(_) => return Ok(()),
        Value::Array(items) => items,
        _ => return Err("Should be a string or a list".into()),
    };
    if items.is_empty() {
        return Err("should contain at least one item".into());
    }
    let right = |item: &Value| match item {
        Value::String(_) => true,
        Value::Object(map) => map.len() == 1 && map.values().all(Value::is_string),
        _ => false,
    };
    if items.iter().all(right) {
        Ok(())
    } else {
        Err("each item should be a string or a dictionary with string values".into())
    }
}
