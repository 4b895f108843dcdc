//! The fields of a tar header, in the V7, USTAR, STAR and GNU formats.

pub(super) const BLOCK_BYTES: u64 = 512;

const CHECKSUM: std::ops::Range<usize> = 148..156;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    V7,
    Ustar,
    Star,
    Gnu,
}

pub(super) struct Block(pub [u8; BLOCK_BYTES as usize]);

impl Block {
    pub fn is_zero(&self) -> bool {
        self.0.iter().all(|byte| *byte == 0)
    }

    /// Old Sun programs added up signed bytes.
    pub(crate) fn has_valid_checksum(&self) -> bool {
        let bytes = || self.0[..CHECKSUM.start].iter().chain(b"        ").chain(&self.0[CHECKSUM.end..]);
        let Some(stated) = octal(&self.0[CHECKSUM]) else { return false };
        stated == bytes().map(|byte| i64::from(*byte)).sum::<i64>()
            || stated == bytes().map(|byte| i64::from(*byte as i8)).sum::<i64>()
    }

    pub fn format(&self) -> Format {
        match (&self.0[257..263], &self.0[263..265]) {
            (b"ustar\0", _) if self.0.ends_with(b"tar\0") => Format::Star,
            (b"ustar\0", _) => Format::Ustar,
            (b"ustar ", b" \0") => Format::Gnu,
            _ => Format::V7,
        }
    }

    pub fn path(&self) -> Vec<u8> {
        let (name, prefix) = (text(&self.0[..100]), text(&self.0[345..500]));
        let is_time = |field: &[u8]| field[0] == 0 || number(field).is_some();
        let prefix = match self.format() {
            Format::Ustar => prefix,
            Format::Star => text(&self.0[345..476]),
            // Go before 1.8 wrote a prefix where this format has two times.
            Format::Gnu if !self.0[345..369].chunks(12).all(is_time) && prefix.is_ascii() => prefix,
            Format::Gnu | Format::V7 => &[],
        };
        if prefix.is_empty() { name.to_vec() } else { [prefix, b"/", name].concat() }
    }

    pub fn mode(&self) -> Option<i64> {
        number(&self.0[100..108])
    }

    pub fn uid(&self) -> Option<i64> {
        number(&self.0[108..116])
    }

    pub fn gid(&self) -> Option<i64> {
        number(&self.0[116..124])
    }

    pub fn size(&self) -> Option<i64> {
        number(&self.0[124..136])
    }

    pub fn mtime(&self) -> Option<i64> {
        number(&self.0[136..148])
    }

    pub(crate) fn type_flag(&self) -> u8 {
        self.0[156]
    }

    pub fn link_target(&self) -> &[u8] {
        text(&self.0[157..257])
    }

    pub fn device(&self) -> Option<(i64, i64)> {
        match self.format() {
            Format::V7 => Some((0, 0)),
            _ => number(&self.0[329..337]).zip(number(&self.0[337..345])),
        }
    }
}

/// A field up to its first NUL.
pub(super) fn text(field: &[u8]) -> &[u8] {
    field.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// Octal or, if the top bit is set, big-endian two's complement in the remaining bits.
pub(super) fn number(field: &[u8]) -> Option<i64> {
    match field.split_first() {
        Some((first, rest)) if first & 0x80 != 0 => {
            let sign_extended = i64::from((first << 1) as i8 >> 1);
            rest.iter().try_fold(sign_extended, |value, byte| value.checked_mul(256)?.checked_add(i64::from(*byte)))
        }
        _ => octal(field),
    }
}

/// Spaces and NULs may pad either side. A blank field, as the .NET SDK writes it, is 0.
fn octal(field: &[u8]) -> Option<i64> {
    let is_content = |byte: &u8| !matches!(byte, 0 | b' ');
    let (Some(start), Some(end)) = (field.iter().position(is_content), field.iter().rposition(is_content)) else {
        return Some(0);
    };
    let digit = |byte: &u8| char::from(*byte).to_digit(8).map(i64::from);
    text(&field[start..=end]).iter().try_fold(0, |value, byte| Some(value * 8 + digit(byte)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_as_go_reads_them() {
        let cases: [(&[u8], Option<i64>); 10] = [
            (b"0000644\0", Some(0o644)),
            (b"\0 644 \0 ", Some(0o644)),
            (b"\0\0\0\0    ", Some(0)),
            (b"12\x0034\0\0\0", Some(0o10 + 2)),
            (b"1 2\0", None),
            (b"+12\0", None),
            (b"8\0", None),
            (b"\x80\0\0\0\0\0\x01\x02", Some(258)),
            (b"\xff\xff\xff\xff\xff\xff\xff\xfe", Some(-2)),
            (b"\x80\0\0\x01\0\0\0\0\0\0\0\0", None),
        ];
        for (field, expected) in cases {
            assert_eq!(number(field), expected, "{field:?}");
        }
    }
}
