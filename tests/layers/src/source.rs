//! Reads a crate's modules, and the paths that they use, from its source.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

pub(crate) type ModulePath = Vec<String>;

/// A path that starts with `crate` or `super`, made absolute.
pub(crate) struct Import {
    pub(crate) module: ModulePath,
    pub(crate) path: ModulePath,
}

/// A library without its `#[cfg(test)]` modules.
#[derive(Default)]
pub(crate) struct Crate {
    pub(crate) top_level_modules: Vec<String>,
    /// A name that `lib.rs` imports is replaced by its origin, and left out if that is another crate.
    pub(crate) imports: Vec<Import>,
    /// The origin of each name that `lib.rs` imports.
    root_names: BTreeMap<String, ModulePath>,
}

impl Crate {
    pub(crate) fn read(directory: &Path) -> Self {
        let mut library = Self::default();
        library.read_file(&[], &directory.join("src/lib.rs"));
        library.imports.retain_mut(|import| {
            let Some(origin) = library.root_names.get(&import.path[0]) else { return true };
            import.path.splice(..1, origin.iter().cloned());
            library.top_level_modules.contains(&origin[0])
        });
        library
    }

    fn read_file(&mut self, module: &[String], file: &Path) {
        if let [name] = module {
            self.top_level_modules.push(name.clone());
        }
        let code = fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        self.read_module(module, file, &tokens(&code));
    }

    fn read_module<'t>(&mut self, module: &[String], file: &Path, mut tokens: &'t [&'t str]) {
        let mut path_attribute = None;
        let mut only_in_tests = false;
        loop {
            tokens = match tokens {
                [] => return,
                ["#", "[", "cfg", "(", "test", rest @ ..]
                | ["#", "[", "cfg", "(", "all", "(", "test", ",", rest @ ..] => {
                    only_in_tests = true;
                    rest
                }
                ["#", "[", "path", "=", path, "]", rest @ ..] => {
                    path_attribute = Some(file.with_file_name(path.trim_matches('"')));
                    rest
                }
                ["mod", name, rest @ ..] => {
                    let child = [module, &[(*name).to_owned()]].concat();
                    let child_file = path_attribute.take().unwrap_or_else(|| module_file(file, name));
                    let (body, rest) = module_body(rest);
                    match body {
                        _ if only_in_tests => only_in_tests = false,
                        Some(body) => self.read_module(&child, &child_file, body),
                        None => self.read_file(&child, &child_file),
                    }
                    rest
                }
                ["use", rest @ ..] if module.is_empty() => {
                    let mut found = Vec::new();
                    let rest = read_tree(Vec::new(), rest, &mut found);
                    self.root_names.extend(found);
                    rest
                }
                ["crate" | "super", "::", ..] if !module.is_empty() => {
                    let mut found = Vec::new();
                    let rest = read_tree(module.to_vec(), tokens, &mut found);
                    self.imports.extend(found.into_iter().map(|(_, path)| Import { module: module.to_vec(), path }));
                    rest
                }
                [";" | "{" | "}", rest @ ..] => {
                    only_in_tests = false;
                    rest
                }
                [_, rest @ ..] => rest,
            };
        }
    }
}

/// The file that `mod NAME;` in `parent` refers to.
fn module_file(parent: &Path, name: &str) -> PathBuf {
    let directory = if parent.ends_with("lib.rs") || parent.ends_with("mod.rs") {
        parent.with_file_name(name)
    } else {
        parent.with_extension("").join(name)
    };
    let file = directory.with_extension("rs");
    if file.exists() { file } else { directory.join("mod.rs") }
}

/// Splits what follows `mod NAME` into the body, if it is inline, and the rest.
fn module_body<'t>(tokens: &'t [&'t str]) -> (Option<&'t [&'t str]>, &'t [&'t str]) {
    let mut depth = 0;
    for (index, token) in tokens.iter().enumerate() {
        match *token {
            ";" if depth == 0 => return (None, &tokens[index + 1..]),
            "{" => depth += 1,
            "}" if depth == 1 => return (Some(&tokens[1..index]), &tokens[index + 1..]),
            "}" => depth -= 1,
            _ => {}
        }
    }
    panic!("a module does not end");
}

/// Reads one path, or a tree such as `a::{b, c::d as e}`, relative to `base`. Adds each path to `found` with the name
/// that it is imported as, and returns the tokens after it.
fn read_tree<'t>(
    mut base: ModulePath,
    mut tokens: &'t [&'t str],
    found: &mut Vec<(String, ModulePath)>,
) -> &'t [&'t str] {
    while let [first, rest @ ..] = tokens {
        tokens = rest;
        match *first {
            "{" => {
                while tokens[0] != "}" {
                    tokens = read_tree(base.clone(), tokens, found);
                    tokens = tokens.strip_prefix(&[","]).unwrap_or(tokens);
                }
                return &tokens[1..];
            }
            "crate" => base.clear(),
            "super" => drop(base.pop()),
            "self" => {}
            name => base.push(name.to_owned()),
        }
        match tokens {
            ["::", rest @ ..] => tokens = rest,
            _ => break,
        }
    }
    let (name, rest) = match tokens {
        ["as", alias, rest @ ..] => ((*alias).to_owned(), rest),
        _ => (base.last().unwrap().clone(), tokens),
    };
    found.push((name, base));
    rest
}

/// Splits code into names, `::`, literals and single characters, without line comments.
fn tokens(code: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = code.trim_start();
    while !rest.is_empty() {
        let (token, after) = rest.split_at(token_length(rest));
        if !token.starts_with("//") {
            tokens.push(token);
        }
        rest = after.trim_start();
    }
    tokens
}

fn token_length(code: &str) -> usize {
    let name_length = code.find(|next: char| !next.is_alphanumeric() && next != '_').unwrap_or(code.len());
    let (name, rest) = code.split_at(name_length);
    if matches!(name, "r" | "br" | "cr")
        && let Some(text) = rest.trim_start_matches('#').strip_prefix('"')
    {
        let hashes = &rest[..rest.len() - text.len() - 1];
        let after = text.split_once(&format!("\"{hashes}")).unwrap().1;
        return code.len() - after.len();
    }
    if name_length > 0 {
        return name_length;
    }
    let mut characters = code.chars();
    match (characters.next().unwrap(), characters.next(), characters.next()) {
        ('/', Some('/'), _) => code.find('\n').unwrap_or(code.len()),
        (':', Some(':'), _) => 2,
        // Any other apostrophe starts a lifetime.
        (quote @ '"', ..) | (quote @ '\'', Some('\\'), _) | (quote @ '\'', _, Some('\'')) => quoted_length(code, quote),
        (other, ..) => other.len_utf8(),
    }
}

fn quoted_length(code: &str, quote: char) -> usize {
    let mut characters = code.char_indices().skip(1);
    loop {
        match characters.next().unwrap() {
            (_, '\\') => drop(characters.next()),
            (index, character) if character == quote => return index + 1,
            _ => {}
        }
    }
}

/// The lines of Rust in a crate, with its unit and integration tests.
pub(crate) fn count_lines(directory: &Path) -> usize {
    let files = ["src", "tests"].into_iter().flat_map(|name| rust_files(&directory.join(name)));
    files.map(|file| fs::read_to_string(file).unwrap().lines().count()).sum()
}

fn rust_files(path: &Path) -> Vec<PathBuf> {
    if path.is_dir() {
        fs::read_dir(path).unwrap().flat_map(|entry| rust_files(&entry.unwrap().path())).collect()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        vec![path.to_owned()]
    } else {
        Vec::new()
    }
}
