use itertools::Itertools;
use serde_json::Value;

/// The text of a value as Python's `str()` gives it.
pub fn python_str(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => python_repr(other),
    }
}

/// The text of a value as Python's `repr()` gives it: text is quoted.
pub fn python_repr(value: &Value) -> String {
    match value {
        Value::Null => "None".to_owned(),
        Value::Bool(true) => "True".to_owned(),
        Value::Bool(false) => "False".to_owned(),
        Value::Number(number) => match number.as_f64().filter(|_| number.is_f64()) {
            Some(float) => python_float(float),
            None => number.to_string(),
        },
        Value::String(text) => quoted(text),
        Value::Array(items) => {
            let items = items.iter().map(python_repr).join(", ");
            format!("[{items}]")
        }
        Value::Object(items) => {
            let items = items
                .iter()
                .map(|(name, value)| format!("{}: {}", quoted(name), python_repr(value)))
                .join(", ");
            format!("{{{items}}}")
        }
    }
}

fn quoted(text: &str) -> String {
    let quote = if text.contains('\'') && !text.contains('"') {
        '"'
    } else {
        '\''
    };
    let mut out = String::from(quote);
    for c in text.chars() {
        match c {
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\\' => out.push_str("\\\\"),
            c if c == quote => out.extend(['\\', c]),
            c if c.is_control() || c == '\u{a0}' => {
                out.push_str(&format!("\\x{:02x}", c as u32));
            }
            c => out.push(c),
        }
    }
    out.push(quote);
    out
}

/// A float as Python prints it: the shortest digits that read back the same, with an exponent below
/// 1e-4 and from 1e16 on.
pub fn python_float(float: f64) -> String {
    if float.is_nan() {
        return "nan".to_owned();
    }
    if float.is_infinite() {
        return if float > 0.0 { "inf" } else { "-inf" }.to_owned();
    }
    let scientific = format!("{float:e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..16).contains(&exponent) {
        let plain = format!("{float}");
        return if plain.contains('.') {
            plain
        } else {
            format!("{plain}.0")
        };
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{mantissa}e{sign}{:02}", exponent.abs())
}

#[cfg(test)]
mod tests {
    use super::*;
    use primacy_model::truthy;
    use serde_json::json;

    #[test]
    fn text_is_pythons() {
        for (value, text) in [
            (json!(null), "None"),
            (json!(true), "True"),
            (json!(5), "5"),
            (json!(2.5), "2.5"),
            (json!(3.0), "3.0"),
            (json!(1e16), "1e+16"),
            (json!(1.5e-7), "1.5e-07"),
            (json!(0.0001), "0.0001"),
            (json!(1e300), "1e+300"),
            (json!("on"), "on"),
            (json!(["a", 1, null]), "['a', 1, None]"),
            (
                json!({"name": 1, "it's": "x\ny"}),
                "{'name': 1, \"it's\": 'x\\ny'}",
            ),
            (json!([]), "[]"),
        ] {
            assert_eq!(python_str(&value), text);
        }
    }

    #[test]
    fn truth_is_pythons() {
        for value in [
            json!("false"),
            json!(1),
            json!([0]),
            json!({"a": null}),
            json!(0.1),
        ] {
            assert!(truthy(&value), "{value}");
        }
        for value in [
            json!(null),
            json!(false),
            json!(0),
            json!(0.0),
            json!(""),
            json!([]),
            json!({}),
        ] {
            assert!(!truthy(&value), "{value}");
        }
    }
}
