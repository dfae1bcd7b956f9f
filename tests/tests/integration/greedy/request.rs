//! Encodes the words of an entry for the wire.

use std::{collections::BTreeMap, slice, sync::LazyLock};

use bytes::{BufMut, Bytes};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, Value};

use super::table::Api;

/// Text of the `PING` that ends each Redis request, because some commands have no reply and others have many.
pub(super) const END: &str = "end of the request";

pub(super) enum Request {
    Redis(Bytes),
    Calls(Vec<Call>),
}

pub(super) struct Call {
    pub(super) path: String,
    pub(super) is_json: bool,
    pub(super) body: Bytes,
}

impl Request {
    pub(super) fn new(api: Api, words: &[String]) -> Request {
        let parts = words.split(|word| word == ";").filter(|part| !part.is_empty());
        if api != Api::Redis {
            return Request::Calls(parts.map(|part| call(api, part)).collect());
        }
        let mut pipeline = redis::pipe();
        for part in parts {
            pipeline.cmd(&part[0]).arg(&part[1..]);
        }
        Request::Redis(pipeline.cmd("PING").arg(END).get_packed_pipeline().into())
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Request::Redis(bytes) => bytes.len(),
            Request::Calls(calls) => calls.iter().map(|call| call.body.len()).sum(),
        }
    }
}

/// Returns the methods of a gRPC API by their names, such as `KV/Range`.
pub(super) fn methods(api: Api) -> &'static BTreeMap<String, MethodDescriptor> {
    static METHODS: LazyLock<[BTreeMap<String, MethodDescriptor>; 2]> = LazyLock::new(|| {
        [coracle::client::pb::FILE_DESCRIPTOR_SET, coracle_proto::etcd::FILE_DESCRIPTOR_SET].map(|descriptors| {
            let mut methods = BTreeMap::new();
            for service in DescriptorPool::decode(descriptors).unwrap().services() {
                methods.extend(service.methods().map(|it| (format!("{}/{}", service.name(), it.name()), it)));
            }
            methods
        })
    });
    &METHODS[usize::from(api == Api::Etcd)]
}

fn call(api: Api, words: &[String]) -> Call {
    let (name, gateway) = words[0].split_once('@').map_or((&*words[0], None), |(name, path)| (name, Some(path)));
    let method = methods(api).get(name).unwrap_or_else(|| panic!("unknown method {name}"));
    let (fields, mut body) = (&words[1..], Vec::new());
    for fields in fields.strip_suffix(&[",".to_owned()]).unwrap_or(fields).split(|word| word == ",") {
        let message = message(&method.input(), &mut fields.iter());
        if gateway.is_some() {
            serde_json::to_writer(&mut body, &message).unwrap();
        } else {
            let encoded = message.encode_to_vec();
            body.put_u8(0);
            body.put_u32(encoded.len().try_into().unwrap());
            body.extend(encoded);
        }
    }
    let path = match gateway {
        Some(path) => format!("/v3/{path}"),
        None => format!("/{}/{}", method.parent_service().full_name(), method.name()),
    };
    Call { path, is_json: gateway.is_some(), body: body.into() }
}

/// Parses fields up to the closing brace.
fn message(descriptor: &MessageDescriptor, words: &mut slice::Iter<'_, String>) -> DynamicMessage {
    let mut parsed = DynamicMessage::new(descriptor.clone());
    while let Some(name) = words.next().filter(|word| *word != "}") {
        let field = descriptor.get_field_by_name(name);
        let field = field.unwrap_or_else(|| panic!("{} has no field {name}", descriptor.name()));
        let word = words.next().unwrap();
        let value = match field.kind() {
            Kind::Message(inner) => Value::Message(message(&inner, words)),
            Kind::Enum(values) => Value::EnumNumber(values.get_value_by_name(word).unwrap().number()),
            Kind::Bytes => Value::Bytes(word.clone().into()),
            Kind::String => Value::String(word.clone()),
            Kind::Bool => Value::Bool(word.parse().unwrap()),
            Kind::Uint32 => Value::U32(word.parse().unwrap()),
            Kind::Uint64 | Kind::Fixed64 => Value::U64(word.parse().unwrap()),
            Kind::Int64 | Kind::Sint64 => Value::I64(word.parse().unwrap()),
            other => panic!("unsupported type {other:?} in field {name}"),
        };
        if field.is_list() {
            parsed.get_field_mut(&field).as_list_mut().unwrap().push(value);
        } else {
            parsed.set_field(&field, value);
        }
    }
    parsed
}
