//! Writes the Prometheus text format. The metrics library can neither add the timestamps that metrics-server reads, nor
//! escape label values such as image names.

use std::fmt::{Display, Write as _};

use jiff::Timestamp;

#[derive(Default)]
pub(super) struct Exposition {
    text: String,
    /// Unix milliseconds, for every sample.
    timestamp: Option<i64>,
}

/// The samples of one metric, which must be written together.
pub(super) struct Family<'a> {
    out: &'a mut Exposition,
    name: &'a str,
}

impl Exposition {
    pub(crate) fn measured_at(time: Timestamp) -> Self {
        Self { text: String::new(), timestamp: Some(time.as_millisecond()) }
    }

    pub(crate) fn gauge<'a>(&'a mut self, name: &'a str, help: &str) -> Family<'a> {
        self.family(name, "gauge", help)
    }

    pub(crate) fn counter<'a>(&'a mut self, name: &'a str, help: &str) -> Family<'a> {
        self.family(name, "counter", help)
    }

    /// By convention, a name that ends with `_total` is a counter's, and any other a gauge's.
    pub(crate) fn metric<'a>(&'a mut self, name: &'a str, help: &str) -> Family<'a> {
        self.family(name, if name.ends_with("_total") { "counter" } else { "gauge" }, help)
    }

    fn family<'a>(&'a mut self, name: &'a str, kind: &str, help: &str) -> Family<'a> {
        let _ = writeln!(self.text, "# HELP {name} {help}.\n# TYPE {name} {kind}");
        Family { out: self, name }
    }

    pub(crate) fn finish(self) -> String {
        self.text
    }
}

impl Family<'_> {
    pub(crate) fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        let text = &mut self.out.text;
        text.push_str(self.name);
        for (index, (label, value)) in labels.iter().enumerate() {
            let escaped = value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            let _ = write!(text, "{}{label}=\"{escaped}\"", if index == 0 { '{' } else { ',' });
        }
        if !labels.is_empty() {
            text.push('}');
        }
        let _ = match self.out.timestamp {
            Some(timestamp) => writeln!(text, " {value} {timestamp}"),
            None => writeln!(text, " {value}"),
        };
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_label_value_stays_text() {
        let mut out = Exposition::measured_at(Timestamp::from_second(2).unwrap());
        out.metric("a_total", "Help").sample(&[("image", "x\"} 1\nb\\"), ("pod", "p")], 0.5);
        let expected =
            "# HELP a_total Help.\n# TYPE a_total counter\na_total{image=\"x\\\"} 1\\nb\\\\\",pod=\"p\"} 0.5 2000\n";
        assert_eq!(out.finish(), expected);
    }
}
