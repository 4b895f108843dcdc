//! What a history from another tool has besides its operations, so that messages can use the file's own names.

/// The keys and elements of lists are numbers. From this one on, they stand for [`Imported::symbols`].
pub(crate) const FIRST_SYMBOL: u64 = 1 << 63;

#[derive(Clone, Debug, Default)]
pub struct Imported {
    /// For each operation, the `:index` of its last entry in the file.
    pub indexes: Vec<u64>,
    /// The keys and elements that are not natural numbers.
    pub symbols: Vec<String>,
    /// Why the history cannot support a pass.
    pub gaps: Vec<String>,
    pub notes: Vec<String>,
    /// Without `:time`, the operations' times are their indexes.
    pub has_times: bool,
    /// Whether a drain may have consumed messages without naming them.
    pub has_unfinished_drain: bool,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Names<'a>(pub Option<&'a Imported>);

impl Names<'_> {
    /// The number by which a reader finds the operation with this index.
    pub fn number(self, index: usize) -> u64 {
        self.0.and_then(|imported| imported.indexes.get(index).copied()).unwrap_or(index as u64)
    }

    pub fn transaction(self, index: usize) -> String {
        format!("T{}", self.number(index))
    }

    /// A key or an element of a list.
    pub(crate) fn atom(self, number: u64) -> String {
        let symbol = number.checked_sub(FIRST_SYMBOL).and_then(|index| self.0?.symbols.get(index as usize));
        symbol.map_or_else(|| number.to_string(), String::clone)
    }
}
