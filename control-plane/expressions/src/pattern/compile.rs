//! From the syntax tree of a pattern to its program.

use std::sync::Arc;

use regex_syntax::ast::{self, Ast, ClassSet, ClassSetItem, RepetitionKind, RepetitionRange};
use regex_syntax::hir::{self, ClassUnicode, ClassUnicodeRange, HirKind};

use super::translate::translate;
use super::{Assertion, Class, Compiler, Error, Instruction, Pattern, Table};

/// As in Go, this also limits the product of nested counts.
const MAX_REPEAT: u32 = 1000;
const MAX_INSTRUCTIONS: usize = 200_000;
/// The size of the syntax tree and the classes for each byte of a pattern.
const BYTES_PER_SOURCE_BYTE: usize = 64;
/// Covers the time to look up and normalize a Unicode table, apart from its size.
const BYTES_PER_TABLE: usize = 1024;

pub(super) fn compile(source: &str, compiler: &mut Compiler) -> Result<Pattern, Error> {
    compiler.charge(source.len().saturating_mul(BYTES_PER_SOURCE_BYTE))?;
    let text = translate(source);
    let parsed = ast::parse::ParserBuilder::new().octal(true).build().parse(&text);
    let tree = parsed.map_err(|error| Error::Syntax(error.kind().to_string()))?;
    let mut builder =
        Builder { compiler, text: &text, program: Vec::new(), classes: Vec::new(), flags: Flags::default() };
    builder.node(&tree, 1)?;
    builder.emit(&[Instruction::Match])?;
    Ok(Pattern {
        source: source.into(),
        program: builder.program.into(),
        ignores_case: builder.classes.iter().any(|class| class.ignores_case),
        classes: builder.classes.into(),
    })
}

#[derive(Clone, Copy, Default)]
struct Flags {
    ignore_case: bool,
    multi_line: bool,
    dot_matches_newline: bool,
    swap_greed: bool,
}

struct Builder<'b> {
    compiler: &'b mut Compiler,
    text: &'b str,
    program: Vec<Instruction>,
    classes: Vec<Class>,
    flags: Flags,
}

type Built<T = ()> = Result<T, Error>;

/// The members of a class that is being read.
#[derive(Default)]
struct Members {
    ranges: Vec<ClassUnicodeRange>,
    tables: Vec<Table>,
}

impl<'b> Builder<'b> {
    fn emit(&mut self, instructions: &[Instruction]) -> Built {
        self.compiler.charge(size_of::<Instruction>() * instructions.len().max(1))?;
        if self.program.len() + instructions.len() > MAX_INSTRUCTIONS {
            return Err(Error::Syntax(format!("it expands to more than {MAX_INSTRUCTIONS} instructions")));
        }
        self.program.extend_from_slice(instructions);
        Ok(())
    }

    fn source(&self, span: &ast::Span) -> &'b str {
        self.text.get(span.start.offset..span.end.offset).unwrap_or_default()
    }

    fn refuse_if(&self, not_in_go: bool, what: &str, span: &ast::Span) -> Built {
        if not_in_go && self.compiler.strict {
            return Err(Error::Syntax(format!("{what}: `{:.100}`", self.source(span))));
        }
        Ok(())
    }

    /// `repeats` is the product of the counts around the node.
    fn node(&mut self, node: &Ast, repeats: u32) -> Built {
        match node {
            Ast::Empty(_) => Ok(()),
            Ast::Flags(set) => self.set_flags(&set.flags),
            Ast::Assertion(assertion) => self.assertion(assertion),
            Ast::Repetition(repetition) => self.repetition(repetition, repeats),
            Ast::Alternation(alternation) => self.alternation(&alternation.asts, repeats),
            Ast::Concat(concat) => concat.asts.iter().try_for_each(|node| self.node(node, repeats)),
            Ast::Group(group) => {
                let outer = self.flags;
                group.flags().map_or(Ok(()), |flags| self.set_flags(flags))?;
                self.node(&group.ast, repeats)?;
                self.flags = outer;
                Ok(())
            }
            single => self.character(single),
        }
    }

    fn set_flags(&mut self, flags: &ast::Flags) -> Built {
        let mut enable = true;
        for item in &flags.items {
            match item.kind {
                ast::FlagsItemKind::Negation => enable = false,
                ast::FlagsItemKind::Flag(ast::Flag::CaseInsensitive) => self.flags.ignore_case = enable,
                ast::FlagsItemKind::Flag(ast::Flag::MultiLine) => self.flags.multi_line = enable,
                ast::FlagsItemKind::Flag(ast::Flag::DotMatchesNewLine) => self.flags.dot_matches_newline = enable,
                ast::FlagsItemKind::Flag(ast::Flag::SwapGreed) => self.flags.swap_greed = enable,
                ast::FlagsItemKind::Flag(_) => self.refuse_if(true, "unsupported flag", &item.span)?,
            }
        }
        Ok(())
    }

    fn assertion(&mut self, assertion: &ast::Assertion) -> Built {
        let assertion = match assertion.kind {
            ast::AssertionKind::StartLine if self.flags.multi_line => Assertion::LineStart,
            ast::AssertionKind::EndLine if self.flags.multi_line => Assertion::LineEnd,
            ast::AssertionKind::StartLine | ast::AssertionKind::StartText => Assertion::TextStart,
            ast::AssertionKind::EndLine | ast::AssertionKind::EndText => Assertion::TextEnd,
            ast::AssertionKind::NotWordBoundary => Assertion::NotWordBoundary,
            _ => Assertion::WordBoundary,
        };
        self.emit(&[Instruction::Assert(assertion)])
    }

    fn alternation(&mut self, branches: &[Ast], repeats: u32) -> Built {
        let Some((last, others)) = branches.split_last() else { return Ok(()) };
        let mut exits = Vec::new();
        for branch in others {
            let split = self.program.len();
            self.emit(&[Instruction::Jump(0)])?;
            self.node(branch, repeats)?;
            exits.push(self.program.len());
            self.emit(&[Instruction::Jump(0)])?;
            self.program[split] = Instruction::Split(1, (self.program.len() - split) as i32);
        }
        self.node(last, repeats)?;
        for exit in exits {
            self.program[exit] = Instruction::Jump((self.program.len() - exit) as i32);
        }
        Ok(())
    }

    fn repetition(&mut self, repetition: &ast::Repetition, repeats: u32) -> Built {
        let (min, max) = match repetition.op.kind {
            RepetitionKind::ZeroOrOne => (0, Some(1)),
            RepetitionKind::ZeroOrMore => (0, None),
            RepetitionKind::OneOrMore => (1, None),
            RepetitionKind::Range(RepetitionRange::Exactly(count)) => (count, Some(count)),
            RepetitionKind::Range(RepetitionRange::AtLeast(min)) => (min, None),
            RepetitionKind::Range(RepetitionRange::Bounded(min, max)) => (min, Some(max)),
        };
        let copies = max.unwrap_or(min.max(1));
        let repeats = repeats.saturating_mul(copies.max(1));
        self.refuse_if(repeats > MAX_REPEAT, "invalid repeat count", &repetition.op.span)?;
        let is_nested = matches!(*repetition.ast, Ast::Repetition(_));
        self.refuse_if(is_nested, "invalid nested repetition operator", &repetition.span)?;

        let greedy = repetition.greedy != self.flags.swap_greed;
        let split = |more, done| if greedy { Instruction::Split(more, done) } else { Instruction::Split(done, more) };
        let start = self.program.len();
        self.node(&repetition.ast, repeats)?;
        let body = self.program.split_off(start);
        let mut exits = Vec::new();
        for copy in 0..copies.min(MAX_INSTRUCTIONS as u32) {
            if copy >= min {
                exits.push(self.program.len());
                self.emit(&[Instruction::Jump(0)])?;
            }
            self.emit(&body)?;
        }
        if max.is_none() {
            self.emit(&[split(-(body.len() as i32), 1)])?;
        }
        for exit in exits {
            self.program[exit] = split(1, (self.program.len() - exit) as i32);
        }
        Ok(())
    }

    /// A node that matches one character.
    fn character(&mut self, node: &Ast) -> Built {
        let (mut members, mut negated) = (Members::default(), false);
        match node {
            Ast::Literal(literal) => {
                let c = self.literal(literal)?;
                if !self.flags.ignore_case {
                    return self.emit(&[Instruction::Char(c)]);
                }
                members.ranges.push(ClassUnicodeRange::new(c, c));
            }
            Ast::ClassUnicode(class) => members.tables.push(self.unicode_table(class)?),
            Ast::ClassPerl(class) => members.tables.push(self.perl_table(class)?),
            Ast::ClassBracketed(class) => {
                negated = class.negated;
                let ClassSet::Item(item) = &class.kind else { return Err(invalid_class()) };
                self.add_members(item, &mut members)?;
            }
            _dot => {
                negated = true;
                members.ranges.extend((!self.flags.dot_matches_newline).then(|| ClassUnicodeRange::new('\n', '\n')));
            }
        }
        if !members.ranges.is_empty() {
            members.tables.push(Table { negated: false, chars: Arc::new(ClassUnicode::new(members.ranges)) });
        }
        self.emit(&[Instruction::Class(self.classes.len() as u32)])?;
        self.classes.push(Class { negated, ignores_case: self.flags.ignore_case, tables: members.tables });
        Ok(())
    }

    fn literal(&self, literal: &ast::Literal) -> Built<char> {
        let text = self.source(&literal.span);
        let is_backreference = literal.kind == ast::LiteralKind::Octal && text.len() == 2 && text != r"\0";
        let not_in_go = is_backreference || text.starts_with(r"\u") || text.starts_with(r"\U");
        self.refuse_if(not_in_go, "invalid escape sequence", &literal.span)?;
        Ok(literal.c)
    }

    fn add_members(&mut self, item: &ClassSetItem, members: &mut Members) -> Built {
        match item {
            ClassSetItem::Empty(_) => {}
            ClassSetItem::Literal(c) => members.ranges.push(ClassUnicodeRange::new(self.literal(c)?, c.c)),
            ClassSetItem::Range(range) => {
                members.ranges.push(ClassUnicodeRange::new(self.literal(&range.start)?, self.literal(&range.end)?));
            }
            ClassSetItem::Ascii(class) => {
                members.tables.push(self.table(&format!("[{}]", self.source(&class.span)), class.negated)?);
            }
            ClassSetItem::Unicode(class) => members.tables.push(self.unicode_table(class)?),
            ClassSetItem::Perl(class) => members.tables.push(self.perl_table(class)?),
            ClassSetItem::Union(union) => union.items.iter().try_for_each(|item| self.add_members(item, members))?,
            ClassSetItem::Bracketed(_) => return Err(invalid_class()),
        }
        Ok(())
    }

    fn perl_table(&mut self, class: &ast::ClassPerl) -> Built<Table> {
        let ascii = match class.kind {
            ast::ClassPerlKind::Digit => "[0-9]",
            ast::ClassPerlKind::Space => r"[\t\n\f\r ]",
            ast::ClassPerlKind::Word => "[0-9A-Za-z_]",
        };
        Ok(Table { negated: class.negated, ..self.table(ascii, false)? })
    }

    fn unicode_table(&mut self, class: &ast::ClassUnicode) -> Built<Table> {
        let is_property = matches!(class.kind, ast::ClassUnicodeKind::NamedValue { .. });
        self.refuse_if(is_property, "invalid character class range", &class.span)?;
        self.table(self.source(&class.span), class.is_negated())
    }

    /// The table of a class. A negated one is stored positive, because case folding comes before negation.
    fn table(&mut self, class: &str, negated: bool) -> Built<Table> {
        if let Some(chars) = self.compiler.tables.get(class) {
            return Ok(Table { negated, chars: chars.clone() });
        }
        let parsed = regex_syntax::parse(class).map_err(|_| Error::Syntax(format!("unknown class `{class:.100}`")))?;
        let mut chars = match parsed.into_kind() {
            HirKind::Class(hir::Class::Unicode(chars)) => chars,
            HirKind::Literal(hir::Literal(bytes)) => {
                ClassUnicode::new(String::from_utf8_lossy(&bytes).chars().map(|c| ClassUnicodeRange::new(c, c)))
            }
            _ => ClassUnicode::empty(),
        };
        if negated {
            chars.negate();
        }
        self.compiler.charge(BYTES_PER_TABLE + size_of_val(chars.ranges()))?;
        let chars = Arc::new(chars);
        self.compiler.tables.insert(class.to_owned(), chars.clone());
        Ok(Table { negated, chars })
    }
}

fn invalid_class() -> Error {
    Error::Syntax("invalid character class".to_owned())
}
