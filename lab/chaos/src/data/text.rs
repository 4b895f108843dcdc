//! Values that can be found in any text, such as JSON or HTML, for a check with `search`.

use std::collections::BTreeSet;

/// It keeps one value from being the start of another.
const END: char = 'z';

/// The form of one check's values: `v`, its random token, `n`, a number and `z`.
pub(super) struct TextValues {
    prefix: String,
}

impl TextValues {
    pub fn new(token: &str) -> Self {
        Self { prefix: format!("v{token}n") }
    }

    pub fn value(&self, number: u64) -> String {
        format!("{}{number}{END}", self.prefix)
    }

    pub fn number(&self, value: &str) -> Option<u64> {
        value.strip_prefix(&self.prefix)?.strip_suffix(END)?.parse().ok()
    }

    /// Each value once, because a page may show it in a link and in its text. An application may capitalize it.
    pub fn find(&self, lines: &[String]) -> Vec<String> {
        let mut found = BTreeSet::new();
        for line in lines {
            for rest in line.to_ascii_lowercase().split(&self.prefix).skip(1) {
                let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
                if rest[digits..].starts_with(END) {
                    found.extend(rest[..digits].parse::<u64>());
                }
            }
        }
        found.into_iter().map(|number| self.value(number)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_values_of_this_check_are_found() {
        let values = TextValues::new("0a");
        let page = [r#"[{"a":"v0an12z"},{"a":"é_V0an123z"}]"#, "<a href=/v0an12z>v0an4… v0bn5z v0anz 6 v0an7zv0an8z"];
        assert_eq!(values.find(&page.map(str::to_owned)), ["v0an7z", "v0an8z", "v0an12z", "v0an123z"]);
        assert_eq!(values.number(&values.value(7)), Some(7));
    }
}
