//! Splits an unfinished command line into words. It removes quotes and expands nothing.

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Line {
    /// The finished words after the program's name.
    pub words: Vec<String>,
    /// The word under the cursor.
    pub partial: String,
    /// Whether the cursor is inside quotes.
    pub is_quoted: bool,
}

impl Line {
    pub fn parse(text: &str) -> Self {
        let mut words = Vec::new();
        let mut word: Option<String> = None;
        let mut quote = None;
        let mut chars = text.chars();
        while let Some(c) = chars.next() {
            match (quote, c) {
                (None, ' ' | '\t' | '\n') => words.extend(word.take()),
                (None, '\'' | '"') => {
                    quote = Some(c);
                    word.get_or_insert_default();
                }
                (Some(open), _) if c == open => quote = None,
                (None | Some('"'), '\\') => {
                    if let Some(escaped) = chars.next().filter(|next| *next != '\n') {
                        word.get_or_insert_default().push(escaped);
                    }
                }
                _ => word.get_or_insert_default().push(c),
            }
        }
        // Variables may be assigned before the program's name.
        let words = words.into_iter().skip_while(|word| word.contains('=')).skip(1).collect();
        Self { words, partial: word.unwrap_or_default(), is_quoted: quote.is_some() }
    }
}
