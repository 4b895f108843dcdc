//! The values that scenario files and flags write as strings.

use std::{fmt, time::Duration};

use serde::{
    Deserialize, Deserializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};
use trellis_model::duration::{self, DurationError, Syntax};

const MAX_DURATION: Duration = Duration::from_secs(3600);
const MAX_COMMAND_BYTES: usize = 16 << 10;

/// Parses `250ms`, `1.5s` or `1m30s`, up to one hour.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    match duration::parse(text, Syntax::Go) {
        _ if text.starts_with(['+', '-']) => Err(format!("invalid duration {text:?}: it cannot have a sign")),
        Ok(parsed) if parsed.unsigned_abs() <= MAX_DURATION => Ok(parsed.unsigned_abs()),
        Ok(_) | Err(DurationError::TooLong) => Err(format!("duration {text:?} exceeds the limit of 1h")),
        Err(error) => Err(format!("invalid duration {text:?}: {error}")),
    }
}

/// `5s`, or `2s..8s` for a random duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct DurationRange {
    pub min: Duration,
    pub max: Duration,
}

impl DurationRange {
    pub fn exactly(duration: Duration) -> Self {
        Self { min: duration, max: duration }
    }
}

impl TryFrom<String> for DurationRange {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let (min, max) = text.split_once("..").unwrap_or((&text, &text));
        let (min, max) = (parse_duration(min)?, parse_duration(max)?);
        if min > max { Err(format!("the range {text:?} ends before it starts")) } else { Ok(Self { min, max }) }
    }
}

/// A program and its arguments.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "Vec<String>")]
pub struct Argv(Vec<String>);

impl Argv {
    /// There is at least one.
    pub fn words(&self) -> &[String] {
        &self.0
    }
}

impl TryFrom<Vec<String>> for Argv {
    type Error = &'static str;

    fn try_from(words: Vec<String>) -> Result<Self, Self::Error> {
        check_command(&words, MAX_COMMAND_BYTES, "the command exceeds the limit of 16 KiB").map(|()| Self(words))
    }
}

/// `too_long` is the error for a command of more than `max_bytes`.
pub(super) fn check_command(words: &[String], max_bytes: usize, too_long: &'static str) -> Result<(), &'static str> {
    if words.first().is_none_or(String::is_empty) {
        return Err("the command is empty");
    }
    if words.iter().any(|word| word.contains('\0')) {
        return Err("the command contains a NUL character");
    }
    if words.iter().map(|word| word.len() + 1).sum::<usize>() > max_bytes { Err(too_long) } else { Ok(()) }
}

impl fmt::Display for Argv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SHOWN: usize = 60;
        let line = self.0.join(" ").split_whitespace().collect::<Vec<_>>().join(" ");
        write!(f, "{line:.SHOWN$}{}", if line.chars().count() > SHOWN { "..." } else { "" })
    }
}

/// A command that prints the name or address of a Pod or node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TargetCommand {
    pub command: Argv,
    /// Of a Pod that is printed without one.
    pub namespace: Option<String>,
}

/// Selects one node, or one Pod, when a fault starts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    Any,
    Leader,
    Follower,
    /// A node without a control-plane member.
    Worker,
    Node(String),
    /// The node of a Ready Pod with this name, or with these `KEY=VALUE` labels.
    Pod {
        namespace: String,
        selector: String,
    },
    Command(TargetCommand),
}

/// The value of a `pod` field: a [`Target::Pod`], whose prefix is optional here, or a [`Target::Command`].
#[derive(Clone, Debug)]
pub(super) struct PodSelector(pub Target);

/// Reads a string, or a table with a command.
struct TargetVisitor {
    /// The prefix that the string is read with.
    prefix: &'static str,
}

impl<'de> Visitor<'de> for TargetVisitor {
    type Value = Target;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, or { command = [\"PROGRAM\", \"ARG\"] }")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Target, E> {
        let rest = text.strip_prefix(self.prefix).unwrap_or(text);
        Target::try_from(format!("{}{rest}", self.prefix)).map_err(E::custom)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Target, A::Error> {
        TargetCommand::deserialize(MapAccessDeserializer::new(map)).map(Target::Command)
    }
}

impl<'de> Deserialize<'de> for Target {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TargetVisitor { prefix: "" })
    }
}

impl<'de> Deserialize<'de> for PodSelector {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TargetVisitor { prefix: "pod:" }).map(Self)
    }
}

impl TryFrom<String> for Target {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if let Some(pod) = text.strip_prefix("pod:") {
            // A label key may contain a slash too, but its prefix has a dot, which a namespace cannot have.
            let split = pod.split_once('/').filter(|(namespace, _)| !namespace.contains(['.', '=']));
            let (namespace, selector) = split.unwrap_or(("default", pod));
            let is_label = |term: &str| term.split('=').count() == 2 && !term.starts_with('=') && !term.contains('!');
            let valid = if selector.contains(['=', ',']) { selector.split(',').all(is_label) } else { true };
            if namespace.is_empty() || selector.is_empty() || selector.contains(' ') || !valid {
                return Err(format!(
                    "invalid target {text:?}: expected pod:[NAMESPACE/]NAME or pod:[NAMESPACE/]KEY=VALUE"
                ));
            }
            return Ok(Self::Pod { namespace: namespace.to_owned(), selector: selector.to_owned() });
        }
        Ok(match text.as_str() {
            "any" => Self::Any,
            "leader" => Self::Leader,
            "follower" => Self::Follower,
            "worker" => Self::Worker,
            _ => Self::Node(text),
        })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::Leader => f.write_str("leader"),
            Self::Follower => f.write_str("follower"),
            Self::Worker => f.write_str("worker"),
            Self::Node(name) => f.write_str(name),
            Self::Pod { namespace, selector } => write!(f, "pod:{namespace}/{selector}"),
            Self::Command(target) => write!(f, "`{}`", target.command),
        }
    }
}
