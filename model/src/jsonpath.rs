//! kubectl's JSONPath templates, for `-o jsonpath=` and the printer columns of custom resources.

use std::cmp::Ordering;

use serde_json::Value;

/// Longest template. It also bounds the recursion of the parser.
const MAX_TEMPLATE_BYTES: usize = 4096;
/// Most values that one step may select; repeated unions and descents multiply them.
const MAX_MATCHES: usize = 10_000_000;

/// A template cannot be applied to an object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("jsonpath: {0}")]
pub struct EvalError(String);

/// A parsed template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template(Vec<Piece>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    Text(String),
    /// `{.status.podIP}`
    Found(Vec<Step>),
    /// `{range .items[*]}…{end}`
    Each(Vec<Step>, Vec<Piece>),
}

/// From a value to some of what it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// `.a`, `["a"]`
    Field(String),
    /// `[0]`; from the end when negative.
    Item(isize),
    /// `[0:3]`, `[-1:]`
    Slice(isize, Option<isize>),
    /// `[*]`, `.*`
    Every,
    /// `..`: the value and every object or array below it.
    Descend,
    /// `[0,2]`, `['a','b']`
    Union(Vec<Step>),
    /// `[?(@.a=="b")]`: the items whose field compares in one of these ways. Without a test, those that have it.
    Where { field: Vec<Step>, test: Option<(&'static [Ordering], Value)> },
}

impl Template {
    /// Reads a template; one without braces is a path alone, whose first dot may be missing.
    pub fn parse(text: &str) -> Result<Template, String> {
        if text.len() > MAX_TEMPLATE_BYTES {
            return Err(format!("the template is longer than {MAX_TEMPLATE_BYTES} bytes"));
        }
        if text.contains(['{', '}']) {
            return Reader(text).pieces(false).map(Template);
        }
        let dot = if text.starts_with(['.', '[', '$', '@']) { "" } else { "." };
        Reader(&format!("{{{dot}{text}}}")).pieces(false).map(Template)
    }

    /// The text that it makes of an object.
    pub fn fill(&self, object: &Value) -> Result<String, EvalError> {
        self.joined(object, " ")
    }

    /// Whether one of its paths leads to something, be it empty.
    pub fn finds(&self, object: &Value) -> bool {
        self.0.iter().any(|piece| match piece {
            Piece::Text(_) => false,
            Piece::Found(path) | Piece::Each(path, _) => find(path, object).is_ok_and(|found| !found.is_empty()),
        })
    }

    /// The first value that one of its paths selects.
    pub fn first<'v>(&self, object: &'v Value) -> Option<&'v Value> {
        self.0.iter().find_map(|piece| match piece {
            Piece::Found(path) => find(path, object).ok()?.first().copied(),
            Piece::Text(_) | Piece::Each(..) => None,
        })
    }

    /// Whether each path visits a value at most once, as it has no range, union or recursive descent.
    pub fn is_linear(&self) -> bool {
        fn linear(path: &[Step]) -> bool {
            path.iter().all(|step| match step {
                Step::Descend | Step::Union(_) => false,
                Step::Where { field, .. } => linear(field),
                _ => true,
            })
        }
        self.0.iter().all(|piece| match piece {
            Piece::Text(_) => true,
            Piece::Found(path) => linear(path),
            Piece::Each(..) => false,
        })
    }

    /// The text that it makes of an object, with this between the values of one path.
    pub fn joined(&self, object: &Value, between: &str) -> Result<String, EvalError> {
        let mut out = String::new();
        fill(&self.0, object, between, &mut out).map_err(EvalError)?;
        Ok(out)
    }
}

fn fill(pieces: &[Piece], object: &Value, between: &str, out: &mut String) -> Result<(), String> {
    for piece in pieces {
        match piece {
            Piece::Text(text) => out.push_str(text),
            Piece::Found(path) => {
                let found: Vec<String> = find(path, object)?.into_iter().map(shown).collect();
                out.push_str(&found.join(between));
            }
            Piece::Each(path, inner) => {
                for item in find(path, object)? {
                    fill(inner, item, between, out)?;
                }
            }
        }
    }
    Ok(())
}

fn shown(value: &Value) -> String {
    match value {
        Value::String(s) => s.clone(),
        other => {
            let mut sorted = other.clone();
            sorted.sort_all_objects();
            sorted.to_string()
        }
    }
}

/// All that a path leads to. A missing field is nothing; an item that a list does not have is an error, as for
/// kubectl: a script that asks for the first Pod would go on without a name.
fn find<'v>(path: &[Step], from: &'v Value) -> Result<Vec<&'v Value>, String> {
    let mut found = vec![from];
    for step in path {
        let mut next: Vec<&Value> = Vec::new();
        for value in found {
            next.extend(follow(step, value)?);
            if next.len() > MAX_MATCHES {
                return Err(format!("the path matches more than {MAX_MATCHES} values"));
            }
        }
        next.retain(|v| !v.is_null());
        found = next;
    }
    Ok(found)
}

fn follow<'v>(step: &Step, from: &'v Value) -> Result<Vec<&'v Value>, String> {
    match (step, from) {
        (Step::Field(name), _) => Ok(from.get(name).into_iter().collect()),
        (Step::Every, Value::Array(list)) => Ok(list.iter().collect()),
        (Step::Every, Value::Object(fields)) => Ok(fields.values().collect()),
        (Step::Every, _) => Ok(Vec::new()),
        (Step::Item(at), Value::Array(list)) => {
            let item = index(*at, list.len()).and_then(|i| list.get(i));
            let missing = || format!("array index out of bounds: index {at}, length {}", list.len());
            item.map(|i| vec![i]).ok_or_else(missing)
        }
        (Step::Slice(from, to), Value::Array(list)) => {
            let (begin, end) = (index(*from, list.len()), to.map_or(Some(list.len()), |to| index(to, list.len())));
            let items = begin.zip(end).and_then(|(begin, end)| list.get(begin..end));
            let missing = || format!("array index out of bounds: slice from {from}, length {}", list.len());
            items.map(|i| i.iter().collect()).ok_or_else(missing)
        }
        (Step::Descend, Value::Array(_) | Value::Object(_)) => {
            let mut out = vec![from];
            for child in follow(&Step::Every, from)? {
                out.extend(follow(step, child)?);
            }
            Ok(out)
        }
        (Step::Descend, _) => Ok(Vec::new()),
        (Step::Union(steps), _) => Ok(steps.iter().map(|s| follow(s, from)).collect::<Result<Vec<_>, _>>()?.concat()),
        (Step::Where { field, test }, Value::Array(list)) => {
            let mut out = Vec::new();
            for item in list {
                // An item without the field passes no test.
                if let [value] = find(field, item)?.as_slice()
                    && test.as_ref().is_none_or(|(accepted, to)| passes(value, accepted, to))
                {
                    out.push(item);
                }
            }
            Ok(out)
        }
        (Step::Item(_) | Step::Slice(..) | Step::Where { .. }, _) => {
            Err("cannot index a value that is not an array".to_owned())
        }
    }
}

const NOT_EQUAL: &[Ordering] = &[Ordering::Less, Ordering::Greater];
/// Comparison operators with the orderings that they accept; longer ones first.
const OPERATORS: [(&str, &[Ordering]); 6] = [
    ("==", &[Ordering::Equal]),
    ("!=", NOT_EQUAL),
    ("<=", &[Ordering::Less, Ordering::Equal]),
    (">=", &[Ordering::Greater, Ordering::Equal]),
    ("<", &[Ordering::Less]),
    (">", &[Ordering::Greater]),
];

fn passes(value: &Value, accepted: &[Ordering], to: &Value) -> bool {
    let order = match (value, to) {
        (Value::Number(a), Value::Number(b)) => a.as_f64().partial_cmp(&b.as_f64()),
        (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
        (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
        _ => None,
    };
    order.map_or(accepted == NOT_EQUAL, |order| accepted.contains(&order))
}

/// Where an item stands that may be counted from the end.
fn index(at: isize, length: usize) -> Option<usize> {
    if at < 0 { length.checked_add_signed(at) } else { Some(at.unsigned_abs()) }
}

/// What is still to be read of a template.
struct Reader<'t>(&'t str);

impl Reader<'_> {
    /// Says what is wrong, and where.
    fn wrong(&self, why: &str) -> String {
        match self.0 {
            "" => format!("{why} at the end"),
            rest => format!("{why} at: {rest}"),
        }
    }

    fn eat(&mut self, word: &str) -> bool {
        let rest = self.0.strip_prefix(word);
        self.0 = rest.unwrap_or(self.0);
        rest.is_some()
    }

    fn expect(&mut self, word: &str) -> Result<(), String> {
        self.spaces();
        if self.eat(word) { Ok(()) } else { Err(self.wrong(&format!("expected {word}"))) }
    }

    fn spaces(&mut self) {
        self.0 = self.0.trim_start();
    }

    fn character(&mut self) -> Option<char> {
        let mut rest = self.0.chars();
        let first = rest.next();
        self.0 = rest.as_str();
        first
    }

    /// To the end of the template, or of the range.
    fn pieces(&mut self, in_range: bool) -> Result<Vec<Piece>, String> {
        let mut out = Vec::new();
        loop {
            let (text, rest) = self.0.split_at(self.0.find('{').unwrap_or(self.0.len()));
            self.0 = rest;
            out.push(Piece::Text(text.to_owned()));
            if !self.eat("{") {
                return if in_range { Err(self.wrong("expected the {end} of a {range}")) } else { Ok(out) };
            }
            self.spaces();
            if in_range && self.eat("end") {
                return self.expect("}").map(|()| out);
            }
            out.push(self.action()?);
        }
    }

    /// What stands in braces; a range with all that belongs to it.
    fn action(&mut self) -> Result<Piece, String> {
        if self.eat("range") {
            self.spaces();
            let path = self.path()?;
            self.expect("}")?;
            return Ok(Piece::Each(path, self.pieces(true)?));
        }
        let piece = match self.quoted()? {
            Some(text) => Piece::Text(text),
            None => Piece::Found(self.path()?),
        };
        self.expect("}").map(|()| piece)
    }

    fn path(&mut self) -> Result<Vec<Step>, String> {
        let mut out = Vec::new();
        // Either is the object itself, and so is a dot alone.
        let mut begun = self.eat("@") || self.eat("$");
        loop {
            if self.eat("[") {
                out.push(self.bracket()?);
            } else if self.0.starts_with("..") {
                // The second dot starts the next step.
                self.eat(".");
                out.push(Step::Descend);
            } else if self.eat(".*") {
                out.push(Step::Every);
            } else if self.eat(".") {
                match self.name() {
                    name if !name.is_empty() => out.push(Step::Field(name)),
                    _ if self.0.starts_with(['[', '}']) => {}
                    _ => return Err(self.wrong("expected a name")),
                }
            } else if begun {
                return Ok(out);
            } else {
                return Err(self.wrong("expected a path such as .status.podIP"));
            }
            begun = true;
        }
    }

    /// A field's name after a dot; a backslash takes the next character into it.
    fn name(&mut self) -> String {
        let mut out = String::new();
        while self.0.starts_with(|c: char| c.is_alphanumeric() || "-_/\\".contains(c)) {
            out.extend(self.character().filter(|c| *c != '\\').or_else(|| self.character()));
        }
        out
    }

    /// What follows `[`, and its end.
    fn bracket(&mut self) -> Result<Step, String> {
        let mut steps = vec![self.subscript()?];
        self.spaces();
        while self.eat(",") {
            steps.push(self.subscript()?);
            self.spaces();
        }
        self.expect("]")?;
        Ok(if steps.len() == 1 { steps.remove(0) } else { Step::Union(steps) })
    }

    fn subscript(&mut self) -> Result<Step, String> {
        self.spaces();
        if self.eat("*") {
            return Ok(Step::Every);
        }
        if self.eat("?(") {
            return self.condition();
        }
        if let Some(name) = self.quoted()? {
            return Ok(Step::Field(name));
        }
        let (number, rest) = self.0.split_at(self.0.find([']', ',']).unwrap_or(self.0.len()));
        let wrong = self.wrong("expected a number, *, a name in quotes or ?(@.a==\"b\")");
        let at = |text: &str| text.trim().parse::<isize>().map_err(|_| wrong.clone());
        self.0 = rest;
        Ok(match number.split_once(':') {
            None => Step::Item(at(number)?),
            Some(("", "")) => Step::Slice(0, None),
            Some((from, "")) => Step::Slice(at(from)?, None),
            Some(("", to)) => Step::Slice(0, Some(at(to)?)),
            Some((from, to)) => Step::Slice(at(from)?, Some(at(to)?)),
        })
    }

    fn condition(&mut self) -> Result<Step, String> {
        self.spaces();
        let field = self.path()?;
        self.spaces();
        if self.eat(")") {
            return Ok(Step::Where { field, test: None });
        }
        let operator = OPERATORS.into_iter().find(|(symbol, _)| self.eat(symbol));
        let (_, accepted) = operator.ok_or_else(|| self.wrong("expected ==, !=, <, <=, > or >="))?;
        self.spaces();
        let to = match self.quoted()? {
            Some(text) => Value::String(text),
            None => self.bare()?,
        };
        self.expect(")").map(|()| Step::Where { field, test: Some((accepted, to)) })
    }

    fn bare(&mut self) -> Result<Value, String> {
        let (word, rest) = self.0.split_at(self.0.find([')', ' ']).unwrap_or(self.0.len()));
        let value = serde_json::from_str::<Value>(word).ok().filter(|v| v.is_number() || v.is_boolean());
        let value = value.ok_or_else(|| self.wrong("expected a quoted string, a number, true or false"))?;
        self.0 = rest;
        Ok(value)
    }

    /// A text in quotes of either kind, if one follows.
    fn quoted(&mut self) -> Result<Option<String>, String> {
        let Some(quote) = ['"', '\''].into_iter().find(|q| self.0.starts_with(*q)) else { return Ok(None) };
        let unclosed = self.wrong("unterminated string");
        self.character();
        let mut out = String::new();
        loop {
            match self.character() {
                None => return Err(unclosed),
                Some('\\') => out.extend(self.character().map(unescaped)),
                Some(c) if c == quote => return Ok(Some(out)),
                Some(c) => out.push(c),
            }
        }
    }
}

/// What a character means after a backslash.
fn unescaped(c: char) -> char {
    match c {
        'n' => '\n',
        't' => '\t',
        'r' => '\r',
        c => c,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use serde_json::json;

    fn pod() -> Value {
        json!({
            "metadata": {"name": "web-1", "labels": {"app.kubernetes.io/name": "web"}},
            "spec": {"containers": [{"name": "a", "ports": [80, 81]}, {"name": "b", "image": "x"}]},
            "status": {"podIP": "10.244.1.2", "n": 3, "reason": null, "conditions": [
                {"type": "Ready", "status": "True", "n": 1, "seen": true},
                {"type": "Initialized", "status": "False", "n": 2},
            ]},
        })
    }

    #[test]
    fn templates_are_filled_as_kubectl_fills_them() {
        for (template, want) in [
            ("{.status.podIP}", "10.244.1.2"),
            (".status.podIP", "10.244.1.2"),
            ("status.podIP", "10.244.1.2"),
            ("{ $.status.n }", "3"),
            (r"ip={.status.podIP};\n", r"ip=10.244.1.2;\n"),
            (r#"{.metadata.labels["app.kubernetes.io/name"]}"#, "web"),
            (r"{.metadata.labels['app\.kubernetes\.io/name']}", "web"),
            (r"{.metadata.labels.app\.kubernetes\.io/name}", "web"),
            ("{.metadata.labels}", r#"{"app.kubernetes.io/name":"web"}"#),
            ("{.metadata.labels.*}", "web"),
            ("{.spec.containers[0].name}", "a"),
            ("{.spec.containers[-1]}", r#"{"image":"x","name":"b"}"#),
            ("{.spec.containers[-1:].name}", "b"),
            ("{.spec.containers[:1].name}{.spec.containers[0:2].name}", "aa b"),
            ("{.spec.containers[*].name}", "a b"),
            ("{.spec.containers[0].ports}", "[80,81]"),
            (r#"{.status.conditions[?(@.type=="Ready")].status}"#, "True"),
            ("{.status.conditions[?( @.type != 'Ready' )].status}", "False"),
            ("{.status.conditions[?(@.n==2)].type}", "Initialized"),
            ("{.status.conditions[?(@.seen!=false)].type}", "Ready"),
            (r#"{range .spec.containers[*]}{.name}{"\t"}{.ports[*]}{"\n"}{end}."#, "a\t80 81\nb\t\n."),
            ("{range .spec.containers[*]}{range .ports[*]}<{@}>{end}{end}", "<80><81>"),
            ("{..name}", "web-1 a b"),
            ("{.spec..ports[0]}{..absent}", "80"),
            ("{.spec.containers[1,0]['name','image']}", "b x a"),
            ("{.status.conditions[?(@.n>=2)].type} {.status.conditions[?(@.seen)].type}", "Initialized Ready"),
            ("{.absent.too}{.spec.nodeName}{.status.reason}{.absent[0]}", ""),
        ] {
            let filled = Template::parse(template).unwrap_or_else(|e| panic!("{template}: {e}")).fill(&pod());
            assert_eq!(filled.unwrap(), want, "{template}");
        }
    }

    #[test]
    fn an_item_that_is_not_there_is_told() {
        let told = |t: &str| Template::parse(t).unwrap().fill(&json!({"items": []})).unwrap_err().to_string();
        assert_eq!(told("{.items[0].a}"), "jsonpath: array index out of bounds: index 0, length 0");
        assert!(told("{.items[-1]}").contains("index -1, length 0"));
        assert!(told("{.items[-1:]}").contains("slice from -1, length 0"));
        assert!(told("{[0]}").contains("not an array"));
    }

    #[test]
    fn a_broken_template_is_told_with_the_place() {
        for (template, want) in [
            ("{.a", "expected } at the end"),
            ("{.a b}", "expected } at: b}"),
            ("{a}", "expected a path such as .status.podIP at: a}"),
            ("{}", "expected a path such as .status.podIP at: }"),
            ("{end}", "expected a path such as .status.podIP at: end}"),
            ("{.a[0}", "expected a number, *, a name in quotes or ?(@.a==\"b\") at: 0}"),
            ("{.a['b}", "unterminated string at: 'b}"),
            ("{.a[?(@.b=1)]}", "expected ==, !=, <, <=, > or >= at: =1)]}"),
            ("{.a[?(@.b==c)]}", "expected a quoted string, a number, true or false at: c)]}"),
            ("{range .a[*]}{.b}", "expected the {end} of a {range} at the end"),
        ] {
            assert_eq!(Template::parse(template).unwrap_err(), want, "{template}");
        }
    }
}
