//! RabbitMQ over AMQP 0-9-1: a durable queue, persistent messages, publisher confirms and manual acknowledgements.

use amq_protocol::{
    frame::{AMQPContentHeader, AMQPFrame, ProtocolVersion, WriteContext, gen_frame, parse_frame},
    protocol::{
        AMQPClass,
        basic::{self, AMQPMethod as Basic},
        channel::{self, AMQPMethod as Channel},
        confirm,
        connection::{self, AMQPMethod as Connection},
        queue,
    },
    types::{AMQPValue, FieldTable},
};

use super::{Pipe, Target, unexpected, unsupported};
use crate::{
    driver::{Action, Output, Reply},
    failure::Failure,
    scenario::{PresetOptions, QueueType},
};

const CHANNEL: u16 = 1;
/// A frame's type, channel and length.
const FRAME_HEADER_BYTES: usize = 7;
/// Every broker accepts frames of 4,096 bytes, which includes the header and the last byte.
const MAX_BODY_FRAME_BYTES: usize = 4096 - FRAME_HEADER_BYTES - 1;
const PERSISTENT: u8 = 2;
/// The broker takes back a dead client's message after two or three of these.
const HEARTBEAT_SECONDS: u16 = 4;

pub(super) struct Rabbit {
    pipe: Pipe,
    queue: String,
    options: PresetOptions,
    published: u64,
    /// The delivery tag of the last message.
    received: u64,
}

impl Rabbit {
    pub async fn connect(target: &Target<'_>) -> Result<Self, Failure> {
        let (queue, options) = (format!("trellis-chaos-{}", target.server.name), target.server.options.clone());
        let mut this = Self { pipe: target.dial().await?, queue, options, published: 0, received: 0 };
        this.call(&[AMQPFrame::ProtocolHeader(ProtocolVersion::amqp_0_9_1())]).await?;

        let login = target.login;
        let [user, password] = [&login.user, &login.password].map(|given| given.as_deref().unwrap_or("guest"));
        let capabilities = table("authentication_failure_close", AMQPValue::Boolean(true));
        let start = connection::StartOk {
            client_properties: table("capabilities", AMQPValue::FieldTable(capabilities)),
            mechanism: "PLAIN".into(),
            response: format!("\0{user}\0{password}").into(),
            locale: "en_US".into(),
        };
        let frame_max = match this.call(&[on_connection(Connection::StartOk(start))]).await? {
            AMQPClass::Connection(Connection::Tune(tune)) => tune.frame_max,
            other => return Err(unexpected(other)),
        };
        let tune = connection::TuneOk { channel_max: CHANNEL, frame_max, heartbeat: HEARTBEAT_SECONDS };
        let open = connection::Open { virtual_host: login.database.as_deref().unwrap_or("/").into() };
        this.call(&[on_connection(Connection::TuneOk(tune)), on_connection(Connection::Open(open))]).await?;
        this.call(&[on_channel(AMQPClass::Channel(Channel::Open(channel::Open {})))]).await?;
        this.call(&[select_confirms()]).await?;
        Ok(this)
    }

    pub async fn execute(&mut self, action: &Action) -> Reply {
        let frames = match action {
            Action::Write { value } => return self.publish(value.to_string()).await,
            Action::Receive => return self.receive().await,
            Action::Setup => vec![self.declaration()],
            // An acknowledgement has no reply. That of the next method shows that the channel has processed it.
            Action::Ack => {
                let ack = basic::Ack { delivery_tag: self.received, multiple: false };
                vec![on_channel(AMQPClass::Basic(Basic::Ack(ack))), select_confirms()]
            }
            other => return Err(unsupported(other)),
        };
        self.call(&frames).await.map(|_| Output::default())
    }

    pub async fn heartbeat(&mut self) -> Result<(), Failure> {
        self.pipe.send(encode(&[AMQPFrame::Heartbeat(0)])?).await
    }

    fn declaration(&self) -> AMQPFrame {
        let queue_type = match self.options.queue_type {
            QueueType::Quorum => "quorum",
            QueueType::Classic => "classic",
        };
        let mut arguments = table("x-queue-type", AMQPValue::LongString(queue_type.into()));
        if let Some(replicas) = self.options.replicas {
            arguments.insert("x-quorum-initial-group-size".into(), AMQPValue::LongLongInt(replicas.into()));
        }
        let declare =
            queue::Declare { queue: self.queue.as_str().into(), durable: true, arguments, ..Default::default() };
        on_channel(AMQPClass::Queue(queue::AMQPMethod::Declare(declare)))
    }

    async fn publish(&mut self, body: String) -> Reply {
        // Without `mandatory`, the broker also confirms a message for a queue that does not exist.
        let publish = basic::Publish { routing_key: self.queue.as_str().into(), mandatory: true, ..Default::default() };
        let class_id = publish.get_amqp_class_id();
        let properties = basic::AMQPProperties::default().with_delivery_mode(PERSISTENT);
        let header = AMQPContentHeader { class_id, body_size: body.len() as u64, properties };
        let mut frames = vec![
            on_channel(AMQPClass::Basic(Basic::Publish(publish))),
            AMQPFrame::Header(CHANNEL, class_id, Box::new(header)),
        ];
        frames.extend(body.as_bytes().chunks(MAX_BODY_FRAME_BYTES).map(|part| AMQPFrame::Body(CHANNEL, part.to_vec())));
        self.published += 1;
        match self.call(&frames).await? {
            AMQPClass::Basic(Basic::Ack(ack)) if ack.delivery_tag == self.published => Ok(Output::default()),
            AMQPClass::Basic(Basic::Return(returned)) => Err(Failure::Refused(returned.reply_text.to_string())),
            // The message may be delivered all the same.
            AMQPClass::Basic(Basic::Nack(_)) => Err(Failure::Uncertain("the broker answered with a nack".to_owned())),
            other => Err(unexpected(other)),
        }
    }

    async fn receive(&mut self) -> Reply {
        let get = basic::Get { queue: self.queue.as_str().into(), no_ack: false };
        self.received = match self.call(&[on_channel(AMQPClass::Basic(Basic::Get(get)))]).await? {
            AMQPClass::Basic(Basic::GetEmpty(_)) => return Ok(Output::default()),
            AMQPClass::Basic(Basic::GetOk(message)) => message.delivery_tag,
            other => return Err(unexpected(other)),
        };
        let (mut body, mut size) = (Vec::new(), u64::MAX);
        while (body.len() as u64) < size {
            match self.next_frame().await? {
                AMQPFrame::Header(_, _, header) => size = header.body_size,
                AMQPFrame::Body(_, part) => body.extend(part),
                other => return Err(unexpected(other)),
            }
        }
        Ok(Output::of([String::from_utf8_lossy(&body)]))
    }

    /// Returns the broker's next method.
    async fn call(&mut self, frames: &[AMQPFrame]) -> Result<AMQPClass, Failure> {
        self.pipe.send(encode(frames)?).await?;
        match self.next_frame().await? {
            AMQPFrame::Method(
                _,
                AMQPClass::Connection(Connection::Close(connection::Close { reply_text, .. }))
                | AMQPClass::Channel(Channel::Close(channel::Close { reply_text, .. })),
            ) => Err(Failure::Uncertain(reply_text.to_string())),
            AMQPFrame::Method(_, method) => Ok(method),
            other => Err(unexpected(other)),
        }
    }

    async fn next_frame(&mut self) -> Result<AMQPFrame, Failure> {
        let not_amqp = || Failure::Uncertain("the reply is not AMQP 0-9-1".to_owned());
        loop {
            let mut bytes = self.pipe.bytes(FRAME_HEADER_BYTES).await?;
            let [1..=8, _, _, a, b, c, d] = bytes[..] else { return Err(not_amqp()) };
            // One more byte ends the frame.
            bytes.extend(self.pipe.bytes(u32::from_be_bytes([a, b, c, d]) as usize + 1).await?);
            let (_, frame) = parse_frame(&bytes[..]).map_err(|_| not_amqp())?;
            if !matches!(frame, AMQPFrame::Heartbeat(_)) {
                return Ok(frame);
            }
        }
    }
}

fn encode(frames: &[AMQPFrame]) -> Result<Vec<u8>, Failure> {
    let written = frames.iter().try_fold(WriteContext::from(Vec::new()), |buffer, frame| gen_frame(frame)(buffer));
    written.map(|buffer| buffer.write).map_err(|error| Failure::Refused(format!("cannot encode the request: {error}")))
}

fn on_connection(method: Connection) -> AMQPFrame {
    AMQPFrame::Method(0, AMQPClass::Connection(method))
}

fn on_channel(method: AMQPClass) -> AMQPFrame {
    AMQPFrame::Method(CHANNEL, method)
}

fn select_confirms() -> AMQPFrame {
    on_channel(AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select { nowait: false })))
}

fn table(key: &str, value: AMQPValue) -> FieldTable {
    let mut table = FieldTable::default();
    table.insert(key.into(), value);
    table
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::{
        super::{completion, pipe::scripted},
        *,
    };
    use crate::history::Completion;

    #[tokio::test]
    async fn a_returned_message_has_failed_and_a_nacked_one_is_unknown() {
        for (method, expected) in [
            (Basic::Ack(basic::Ack { delivery_tag: 1, multiple: false }), Completion::Ok),
            (Basic::Ack(basic::Ack::default()), Completion::Unknown),
            (Basic::Nack(basic::Nack::default()), Completion::Unknown),
            (Basic::Return(basic::Return::default()), Completion::Failed),
        ] {
            let frames = [AMQPFrame::Heartbeat(0), on_channel(AMQPClass::Basic(method))];
            let (queue, options, published, received) = Default::default();
            let mut rabbit =
                Rabbit { pipe: scripted(encode(&frames).unwrap()).await, queue, options, published, received };
            assert_eq!(completion(&rabbit.publish("7".to_owned()).await), expected, "{frames:?}");
        }
    }
}
