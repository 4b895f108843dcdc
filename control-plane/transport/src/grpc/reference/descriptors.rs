//! The parts of `google/protobuf/descriptor.proto` that the tests read.

use prost::Message;

/// `FileDescriptorSet`.
#[derive(Message)]
pub(super) struct Descriptors {
    #[prost(message, repeated, tag = "1")]
    pub files: Vec<File>,
}

#[derive(Message)]
pub(super) struct File {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub package: String,
    #[prost(message, repeated, tag = "4")]
    pub messages: Vec<MessageType>,
    #[prost(message, repeated, tag = "5")]
    pub enums: Vec<EnumType>,
    #[prost(message, repeated, tag = "6")]
    pub services: Vec<Service>,
}

#[derive(Message)]
pub(super) struct Service {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, repeated, tag = "2")]
    pub methods: Vec<Method>,
}

#[derive(Message)]
pub(super) struct Method {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub input_type: String,
    #[prost(string, tag = "3")]
    pub output_type: String,
    #[prost(bool, tag = "5")]
    pub client_streaming: bool,
    #[prost(bool, tag = "6")]
    pub server_streaming: bool,
}

#[derive(Message)]
pub(super) struct MessageType {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, repeated, tag = "2")]
    pub fields: Vec<Field>,
    #[prost(message, repeated, tag = "3")]
    pub messages: Vec<MessageType>,
    #[prost(message, repeated, tag = "4")]
    pub enums: Vec<EnumType>,
}

#[derive(Message)]
pub(super) struct Field {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(int32, tag = "3")]
    pub number: i32,
    #[prost(int32, tag = "4")]
    label: i32,
    #[prost(int32, tag = "5")]
    type_number: i32,
    /// The full name of a message or an enum, after a dot. Empty for a scalar.
    #[prost(string, tag = "6")]
    pub type_name: String,
}

const LABEL_REPEATED: i32 = 3;
/// `FieldDescriptorProto.Type`, whose numbers begin at 1.
const TYPES: [&str; 18] = [
    "double", "float", "int64", "uint64", "int32", "fixed64", "fixed32", "bool", "string", "group", "message", "bytes",
    "uint32", "enum", "sfixed32", "sfixed64", "sint32", "sint64",
];

impl Field {
    pub(super) fn is_repeated(&self) -> bool {
        self.label == LABEL_REPEATED
    }

    /// The name of the scalar type, the message or the enum.
    pub(super) fn element_type(&self) -> &str {
        if self.type_name.is_empty() { TYPES[self.type_number as usize - 1] } else { &self.type_name }
    }
}

#[derive(Message)]
pub(super) struct EnumType {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, repeated, tag = "2")]
    pub values: Vec<EnumValue>,
}

#[derive(Message)]
pub(super) struct EnumValue {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(int32, tag = "2")]
    pub number: i32,
}
