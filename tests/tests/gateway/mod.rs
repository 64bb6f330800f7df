//! RocketMQ, MQTT and AMQP at the gateway, with clients of our own.

mod amqp;
mod compacted_topics;
mod grpc;
mod mixed_groups;
mod monitors;
mod mqtt;
mod mqtt_gateways;
mod mqtt_retained;
mod mqtt_sessions;
mod remoting;
mod signatures;
mod tool_settings;
