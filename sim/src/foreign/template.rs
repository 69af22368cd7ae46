//! Templates with placeholders, such as `--port {port}`.

/// Replaces each placeholder with its value. Braces are left alone if they contain anything but lowercase letters,
/// digits and dashes, as in JSON, or if they follow a dollar sign, as in a shell.
pub fn fill(template: &str, value: impl Fn(&str) -> Option<String>) -> Result<String, String> {
    let (mut filled, mut rest) = (String::new(), template);
    while let Some((before, after)) = rest.split_once('{') {
        filled.push_str(before);
        let name = after.split_once('}').map(|(name, _)| name).filter(|name| is_name(name) && !before.ends_with('$'));
        match name {
            Some(name) => {
                filled.push_str(&value(name).ok_or_else(|| format!("there is no placeholder {{{name}}} here"))?);
                rest = &after[name.len() + 1..];
            }
            None => {
                filled.push('{');
                rest = after;
            }
        }
    }
    Ok(filled + rest)
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_filled_and_other_braces_stay() {
        let value = |name: &str| (name == "port").then(|| "20000".to_owned());
        let filled = fill(r#"{"a":{port}} ${port} {A} {"#, value);
        assert_eq!(filled.as_deref(), Ok(r#"{"a":20000} ${port} {A} {"#));
        assert_eq!(fill("{prot}", value), Err("there is no placeholder {prot} here".into()));
    }
}
