//! The protobuf wire format.

use prost::encoding::encode_varint;

use super::DecodeError;

/// The encoded value of a field.
#[derive(Debug, Clone, Copy)]
pub(super) enum Wire<'a> {
    Varint(u64),
    Fixed64(u64),
    Fixed32,
    Delimited(&'a [u8]),
}

impl<'a> Wire<'a> {
    pub(crate) fn varint(self) -> Result<u64, DecodeError> {
        match self {
            Self::Varint(value) => Ok(value),
            _ => Err(DecodeError::malformed("expected an integer")),
        }
    }

    pub fn bytes(self) -> Result<&'a [u8], DecodeError> {
        match self {
            Self::Delimited(bytes) => Ok(bytes),
            _ => Err(DecodeError::malformed("expected a string or a message")),
        }
    }

    pub fn text(self) -> Result<&'a str, DecodeError> {
        str::from_utf8(self.bytes()?).map_err(|_| DecodeError::malformed("a string is not valid UTF-8"))
    }
}

/// Reads a message from front to back.
pub(super) struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// The next field's number and value.
    pub fn field(&mut self) -> Result<Option<(u64, Wire<'a>)>, DecodeError> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let tag = self.varint()?;
        if tag >> 3 == 0 {
            return Err(DecodeError::malformed("a field has the number 0"));
        }
        let value = match tag & 7 {
            0 => Wire::Varint(self.varint()?),
            1 => Wire::Fixed64(self.take(8)?.iter().rev().fold(0, |value, byte| (value << 8) | u64::from(*byte))),
            2 => {
                let length = self.varint()?;
                Wire::Delimited(self.take(length)?)
            }
            5 => self.take(4).map(|_| Wire::Fixed32)?,
            other => return Err(DecodeError::malformed(format!("wire type {other} is not supported"))),
        };
        Ok(Some((tag >> 3, value)))
    }

    pub(crate) fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.take(1)?[0];
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(DecodeError::malformed("an integer is longer than 10 bytes"))
    }

    fn take(&mut self, length: u64) -> Result<&'a [u8], DecodeError> {
        let split = usize::try_from(length).ok().and_then(|length| self.0.split_at_checked(length));
        let (taken, rest) = split.ok_or_else(|| DecodeError::malformed("the message is truncated"))?;
        self.0 = rest;
        Ok(taken)
    }
}

/// The last value of each of the fields 1 to `N`.
pub(super) fn first_fields<const N: usize>(message: &[u8]) -> Result<[Option<Wire<'_>>; N], DecodeError> {
    let (mut reader, mut values) = (Reader(message), [None; N]);
    while let Some((number, value)) = reader.field()? {
        if let Some(slot) = usize::try_from(number - 1).ok().and_then(|index| values.get_mut(index)) {
            *slot = Some(value);
        }
    }
    Ok(values)
}

/// Appends fields to a message.
#[derive(Default)]
pub(super) struct Writer(pub Vec<u8>);

impl Writer {
    pub fn integer(&mut self, number: u64, value: i64) {
        encode_varint(number << 3, &mut self.0);
        encode_varint(value.cast_unsigned(), &mut self.0);
    }

    pub(crate) fn double(&mut self, number: u64, value: f64) {
        encode_varint((number << 3) | 1, &mut self.0);
        self.0.extend(value.to_le_bytes());
    }

    pub fn bytes(&mut self, number: u64, content: &[u8]) {
        self.begin_bytes(number, content.len());
        self.0.extend_from_slice(content);
    }

    /// The caller appends the content.
    pub(crate) fn begin_bytes(&mut self, number: u64, length: usize) {
        encode_varint((number << 3) | 2, &mut self.0);
        encode_varint(length as u64, &mut self.0);
    }
}
