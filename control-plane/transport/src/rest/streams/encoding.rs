//! How a WebSocket subprotocol represents a message.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use tokio_tungstenite::tungstenite::Message;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Binary,
    /// Text: the message as it is.
    Text,
    /// Text: the whole message in base64.
    Base64,
    /// Text: the channel as a character, counted from `0`, and then the data in base64.
    Base64Channels,
}

impl Encoding {
    pub fn of(protocol: &str) -> Self {
        if protocol.ends_with("base64.channel.k8s.io") {
            Self::Base64Channels
        } else if protocol == "base64.binary.k8s.io" {
            Self::Base64
        } else {
            Self::Binary
        }
    }

    /// `None` if the message is malformed, which ends the connection.
    pub fn decode(self, message: Bytes) -> Option<Bytes> {
        let (Self::Base64Channels, Some((channel, data))) = (self, message.split_first()) else { return Some(message) };
        let mut decoded = vec![channel.checked_sub(b'0')?];
        STANDARD.decode_vec(data, &mut decoded).ok()?;
        Some(decoded.into())
    }

    pub(crate) fn encoder(self) -> fn(Bytes) -> Message {
        match self {
            Self::Binary => Message::Binary,
            Self::Text => |data| Message::text(String::from_utf8_lossy(&data).into_owned()),
            Self::Base64 => |data| Message::text(STANDARD.encode(data)),
            Self::Base64Channels => encode_channel,
        }
    }
}

fn encode_channel(message: Bytes) -> Message {
    let mut text = String::new();
    if let Some((channel, data)) = message.split_first() {
        text.push(char::from(channel.wrapping_add(b'0')));
        STANDARD.encode_string(data, &mut text);
    }
    Message::text(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_subprotocols_carry_text() {
        let channels = Encoding::of("v4.base64.channel.k8s.io");
        assert_eq!(channels.encoder()(Bytes::from_static(b"\x01foo\n")), Message::text("1Zm9vCg=="));
        assert_eq!(channels.decode("0Zm9vCg==".into()), Some(Bytes::from_static(b"\x00foo\n")));
        assert_eq!(channels.decode("0not base64".into()), None);
        assert_eq!(Encoding::of("base64.binary.k8s.io").encoder()("foo".into()), Message::text("Zm9v"));
        assert_eq!(Encoding::of(""), Encoding::Binary);
    }
}
