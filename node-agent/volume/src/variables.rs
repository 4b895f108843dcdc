//! `$(VAR)` in commands, arguments and env values, by Kubernetes' rules: `$$(VAR)` is the text
//! `$(VAR)`, a reference to an unknown variable stays as it is.

/// Expands `text` with `env`; of several entries of a name the last counts.
pub fn expand(text: &str, env: &[(String, String)]) -> String {
    expand_noting(text, env, |_| {})
}

/// The same where each variable must have a value.
///
/// # Errors
/// The name of the first that is unknown or empty.
pub(crate) fn expand_whole(text: &str, env: &[(String, String)]) -> Result<String, String> {
    let mut lacking = None;
    let expanded = expand_noting(text, env, |name| {
        lacking.get_or_insert_with(|| name.to_owned());
    });
    lacking.map_or(Ok(expanded), Err)
}

/// `lacking` hears of variables without a value.
fn expand_noting(text: &str, env: &[(String, String)], mut lacking: impl FnMut(&str)) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        match rest.as_bytes().first() {
            Some(b'$') => {
                out.push('$');
                rest = &rest[1..];
            }
            Some(b'(') => match rest.find(')') {
                Some(end) => {
                    let name = &rest[1..end];
                    let found = env.iter().rev().find(|(n, _)| n == name);
                    if found.is_none_or(|(_, value)| value.is_empty()) {
                        lacking(name);
                    }
                    match found {
                        Some((_, value)) => out.push_str(value),
                        None => {
                            out.push('$');
                            out.push_str(&rest[..=end]);
                        }
                    }
                    rest = &rest[end + 1..];
                }
                None => out.push('$'),
            },
            _ => out.push('$'),
        }
    }
    out.push_str(rest);
    out
}

#[cfg(test)]
mod tests {
    use super::{expand, expand_whole};

    #[test]
    fn follows_the_table_of_kubernetes_own_tests() {
        let env = [("A", "a"), ("B", "b $(A)"), ("A", "last")].map(|(n, v)| (n.to_owned(), v.to_owned()));
        for (input, want) in [
            ("$(A)", "last"),
            ("x$(A)y$(A)", "xlastylast"),
            ("$(B)", "b $(A)"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$last"),
            ("$$$$(A)", "$$(A)"),
            ("$(NO)", "$(NO)"),
            ("$(A", "$(A"),
            ("$A", "$A"),
            ("cost: 5$", "cost: 5$"),
            ("$()", "$()"),
            ("ü$(A)ü", "ülastü"),
        ] {
            assert_eq!(expand(input, &env), want, "{input}");
        }
    }

    #[test]
    fn a_variable_without_a_value_is_named() {
        let env = [("A", "a"), ("EMPTY", "")].map(|(n, v)| (n.to_owned(), v.to_owned()));
        assert_eq!(expand_whole("$(A)/$$(B)", &env), Ok("a/$(B)".into()));
        assert_eq!(expand_whole("$(A)/$(EMPTY)", &env), Err("EMPTY".into()));
        assert_eq!(expand_whole("$(B)/$(EMPTY)", &env), Err("B".into()));
    }
}
