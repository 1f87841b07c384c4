//! Handles the commands GET_SCHEMA and GET_OR_CREATE_SCHEMA.

use bytes::Bytes;
use magnetar_broker_metadata::schemas::version_bytes;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::api::{self, ServerError};

use crate::connection::context::{Context, RequestPermit};
use crate::wire::error::PulsarError;

impl Context {
    pub(crate) fn on_get_schema(&self, request_permit: RequestPermit, command: api::CommandGetSchema) {
        let context = self.clone();
        self.spawn(request_permit, async move {
            let mut response = match context.schema(&command).await {
                Ok((version, schema)) => api::CommandGetSchemaResponse {
                    schema: Some(schema),
                    schema_version: Some(version_bytes(version)),
                    ..Default::default()
                },
                Err(error) => api::CommandGetSchemaResponse {
                    error_code: Some(error.code as i32),
                    error_message: Some(error.message),
                    ..Default::default()
                },
            };
            response.request_id = command.request_id;
            context.send(response);
        });
    }

    async fn schema(&self, command: &api::CommandGetSchema) -> Result<(u64, api::Schema), PulsarError> {
        let topic: TopicName = command.topic.parse()?;
        let schemas = &self.service.schemas;
        let found = match &command.schema_version {
            None => schemas.latest(&topic).await?,
            Some(version) => {
                let version = parse_version(version)?;
                schemas.version(&topic, version).await?.map(|record| (version, record))
            }
        };
        let (version, record) = found.ok_or_else(|| {
            PulsarError::new(
                ServerError::TopicNotFound,
                format!("topic {topic} has no schema, or not the requested version"),
            )
        })?;
        Ok((version, record.schema))
    }

    pub(crate) fn on_get_or_create_schema(
        &self,
        request_permit: RequestPermit,
        command: api::CommandGetOrCreateSchema,
    ) {
        let context = self.clone();
        self.spawn(request_permit, async move {
            let mut response = match context.get_or_create(&command).await {
                Ok(version) => api::CommandGetOrCreateSchemaResponse {
                    schema_version: Some(version),
                    ..Default::default()
                },
                Err(error) => api::CommandGetOrCreateSchemaResponse {
                    error_code: Some(error.code as i32),
                    error_message: Some(error.message),
                    ..Default::default()
                },
            };
            response.request_id = command.request_id;
            context.send(response);
        });
    }

    async fn get_or_create(&self, command: &api::CommandGetOrCreateSchema) -> Result<Bytes, PulsarError> {
        let topic: TopicName = command.topic.parse()?;
        self.service.topics.get_or_load(&topic, false).await?;
        if command.schema.r#type() == api::schema::Type::None {
            return Ok(Bytes::new());
        }
        Ok(version_bytes(self.service.messaging.register_schema(&topic, &command.schema).await?))
    }
}

fn parse_version(bytes: &Bytes) -> Result<u64, PulsarError> {
    let version = <[u8; 8]>::try_from(bytes.as_ref()).map_err(|_| {
        PulsarError::new(
            ServerError::IncompatibleSchema,
            "a schema version must be 8 bytes long; omit the version to get the latest schema",
        )
    })?;
    Ok(u64::from_be_bytes(version))
}
