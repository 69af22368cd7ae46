//! Builds an OpenAPI 3.1 document, route by route.

use schemars::{JsonSchema, Schema, SchemaGenerator, generate::SchemaSettings, transform::RecursiveTransform};
use serde_json::{Map, Value, json};

use crate::api::{keys::Written, users::Role};

/// The error responses that routes share, each with its status, component name and description.
const SHARED_ERROR_RESPONSES: [(u16, &str, &str); 10] = [
    (400, "Invalid", "The request is wrong, and did not happen. `error` says what would be valid."),
    (401, "Unauthenticated", "The request needs the token of a user, and did not happen."),
    (403, "Denied", "The user may not do that, and the request did not happen."),
    (408, "Slow", "The body has not arrived in time, and the request did not happen."),
    (409, "StaleNumber", "The number of the session is too low. `next-number` is the next valid one."),
    (412, "Unmet", "The condition does not hold, and nothing was changed."),
    (413, "TooLarge", "The body or the value is too large, and the request did not happen."),
    (422, "Reused", "A different request has used the `Idempotency-Key`, and this one did not happen."),
    (503, "NotNow", "The request did not happen, and may be sent again."),
    (504, "Unknown", "The write may have happened."),
];

/// A builder for the OpenAPI document.
pub(super) struct OpenApiBuilder {
    /// The schema generator for requests. Responses need their own, because a field with a default is optional in a
    /// request but always present in a response.
    request_schemas: SchemaGenerator,
    response_schemas: SchemaGenerator,
    tags: Vec<Value>,
    paths: Value,
}

/// A builder for one operation: an HTTP method on a path.
pub(super) struct Route<'a> {
    request_schemas: &'a mut SchemaGenerator,
    response_schemas: &'a mut SchemaGenerator,
    operation: &'a mut Value,
}

impl OpenApiBuilder {
    pub fn new() -> OpenApiBuilder {
        let mut settings = SchemaSettings::draft2020_12()
            .with_transform(RecursiveTransform(join_description_lines))
            .with_transform(RecursiveTransform(rewrite_one_of_as_enum))
            .with_transform(RecursiveTransform(integers_as_int64));
        settings.definitions_path = "/components/schemas".into();
        OpenApiBuilder {
            request_schemas: settings.clone().for_deserialize().into_generator(),
            response_schemas: settings.for_serialize().into_generator(),
            tags: Vec::new(),
            paths: json!({}),
        }
    }

    /// Starts a group (an OpenAPI tag), to which all subsequently added routes belong.
    pub fn begin_route_group(&mut self, name: &str, text: &str) {
        self.tags.push(json!({ "name": name, "description": text }));
    }

    /// Adds a route such as `GET /shards`. `id` is the operation ID, which generated clients use as the function name.
    pub fn route(&mut self, route: &str, id: &str, summary: &str) -> Route<'_> {
        let (method, path) = route.split_once(' ').unwrap();
        let operation = &mut self.paths[path][method.to_lowercase()];
        let tag = &self.tags.last().unwrap()["name"];
        *operation = json!({ "operationId": id, "summary": summary, "tags": [tag], "security": [] });
        Route { request_schemas: &mut self.request_schemas, response_schemas: &mut self.response_schemas, operation }
    }

    pub fn finish(mut self, text: &str) -> Value {
        let content = json!({ "application/json": { "schema": self.response_schemas.subschema_for::<Written>() } });
        let errors = SHARED_ERROR_RESPONSES
            .map(|(_, name, text)| (name.into(), json!({ "description": text, "content": content })));
        let mut schemas = self.response_schemas.take_definitions(true);
        for (name, schema) in self.request_schemas.take_definitions(true) {
            let other = schemas.insert(name.clone(), schema.clone());
            assert!(other.is_none_or(|other| other == schema), "schema {name} differs between requests and responses");
        }
        json!({
            "openapi": "3.1.0",
            "info": {
                "title": "MatrixKV",
                "version": env!("CARGO_PKG_VERSION"),
                "description": text,
                "license": { "name": env!("CARGO_PKG_LICENSE"), "identifier": env!("CARGO_PKG_LICENSE") },
            },
            "tags": self.tags,
            "paths": self.paths,
            "components": {
                "schemas": schemas,
                "responses": Map::from_iter(errors),
                "securitySchemes": {
                    "token": { "type": "http", "scheme": "bearer", "description": "The token of a user." },
                    "password": { "type": "http", "scheme": "basic", "description": "A user's name and token." },
                },
            },
        })
    }
}

/// Joins the wrapped lines of a doc comment in the schema's description.
fn join_description_lines(schema: &mut Schema) {
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text = text.replace('\n', " ");
    }
}

/// Rewrites a `oneOf` of string constants as a plain `enum`. schemars emits the `oneOf` for a documented enum, but
/// generated clients accept only its first choice.
fn rewrite_one_of_as_enum(schema: &mut Schema) {
    let Some(Value::Array(choices)) = schema.get("oneOf") else { return };
    if !choices.iter().all(|choice| choice["const"].is_string()) {
        return;
    }
    let [values, meanings] =
        ["const", "description"].map(|keyword| Value::from_iter(choices.iter().map(|choice| choice[keyword].clone())));
    schema.remove("oneOf");
    schema.insert("type".into(), "string".into());
    schema.insert("enum".into(), values);
    schema.insert("x-enum-descriptions".into(), meanings);
}

/// Replaces unsigned integer formats with `int64`, since OpenAPI 3.1 defines only signed ones. A generator may map
/// `uint64` to 32 bits, too few for a disk size.
fn integers_as_int64(schema: &mut Schema) {
    if schema.get("format").and_then(Value::as_str).is_some_and(|format| format.starts_with("uint")) {
        schema.insert("format".into(), "int64".into());
    }
    // Drop the format `double`, since every code generator already treats a number without a format as a double.
    if schema.get("format").is_some_and(|format| format == "double") {
        schema.remove("format");
    }
}

impl Route<'_> {
    /// Adds a longer description to the route's summary.
    pub fn with_description(self, text: &str) -> Self {
        self.operation["description"] = text.into();
        self
    }

    /// Declares the role that the route requires in a cluster with users. Also adds the errors that any request to the
    /// cluster can return.
    pub fn requires_role(self, role: Role) -> Self {
        self.operation["security"] = json!([{ "token": [role] }, { "password": [role] }]);
        self.with_error_statuses(&[400, 401, 403, 503])
    }

    /// Declares that the route may return the [`SHARED_ERROR_RESPONSES`] with these statuses.
    pub fn with_error_statuses(self, statuses: &[u16]) -> Self {
        for status in statuses {
            let (_, name, _) = SHARED_ERROR_RESPONSES.iter().find(|error| error.0 == *status).unwrap();
            let response = json!({ "$ref": format!("#/components/responses/{name}") });
            self.operation["responses"][status.to_string()] = response;
        }
        self
    }

    /// Declares errors like [`Self::with_error_statuses`], but with a `T` as their body, unless the request was
    /// rejected before it reached the route.
    pub fn fails_with<T: JsonSchema>(self, statuses: &[u16]) -> Self {
        let schema = json!({ "anyOf": [self.response_schemas.subschema_for::<T>(), self.response_schemas.subschema_for::<Written>()] });
        for (status, _, text) in SHARED_ERROR_RESPONSES.iter().filter(|error| statuses.contains(&error.0)) {
            let response = json!({ "description": text, "content": { "application/json": { "schema": schema } } });
            self.operation["responses"][status.to_string()] = response;
        }
        self
    }

    /// Adds an optional parameter. `location` is `query` or `header`.
    pub fn optional_parameter(self, location: &str, name: &str, schema: Value, text: &str) -> Self {
        self.parameter(json!({ "in": location, "name": name, "schema": schema, "description": text }))
    }

    /// Adds a required parameter. `location` is `query` or `path`.
    pub fn required_parameter(
        self,
        location: &str,
        name: &str,
        schema: Value,
        example: impl Into<Value>,
        text: &str,
    ) -> Self {
        let example = example.into();
        self.parameter(json!({
            "in": location, "name": name, "schema": schema, "description": text, "required": true, "example": example
        }))
    }

    fn parameter(self, parameter: Value) -> Self {
        match &mut self.operation["parameters"] {
            Value::Array(all) => all.push(parameter),
            none => *none = json!([parameter]),
        }
        self
    }

    /// Declares a JSON request body, with an `example`.
    pub fn takes_json_body<T: JsonSchema + serde::Serialize>(self, example: T) -> Self {
        let content =
            json!({ "application/json": { "schema": self.request_schemas.subschema_for::<T>(), "example": example } });
        self.operation["requestBody"] = json!({ "required": true, "content": content });
        self.with_error_statuses(&[408, 413])
    }

    /// Declares a binary request body, with an `example`.
    pub fn takes_binary_body(self, example: &str, text: &str) -> Self {
        let schema = json!({ "type": "string", "format": "binary" });
        let content = json!({ "application/octet-stream": { "schema": schema, "example": example } });
        self.operation["requestBody"] = json!({ "description": text, "content": content });
        self.with_error_statuses(&[408, 413])
    }

    /// Declares a request body with one JSON object per line, with an `example`.
    pub fn takes_json_lines_body(self, example: &str, text: &str) -> Self {
        let content = json!({ crate::api::batch::MEDIA_TYPE: { "schema": { "type": "string" }, "example": example } });
        self.operation["requestBody"] = json!({ "required": true, "description": text, "content": content });
        self.with_error_statuses(&[408, 413])
    }

    /// Declares a JSON response of type `T`.
    pub fn responds_json<T: JsonSchema>(self, status: u16, text: &str) -> Self {
        let content = json!({ "application/json": { "schema": self.response_schemas.subschema_for::<T>() } });
        self.response(status, json!({ "description": text, "content": content }))
    }

    /// Declares a response whose body is not one of the API's JSON types. It still gets a schema, since generated
    /// clients drop a body without one.
    pub fn responds_with_media_type(self, status: u16, media_type: &str, text: &str) -> Self {
        let string = json!({ "schema": { "type": "string" } });
        let content = match media_type {
            "application/json" => json!({ media_type: { "schema": { "type": "object" } } }),
            "application/octet-stream" => json!({ media_type: { "schema": { "type": "string", "format": "binary" } } }),
            _ if media_type.starts_with("text/") => json!({ media_type: string }),
            // Also declare `text/plain`. If an OpenAPI client generator knows none of a response's media types, the
            // generated client treats that status code as an error.
            _ => json!({ media_type: string, "text/plain": string }),
        };
        self.response(status, json!({ "description": text, "content": content }))
    }

    /// Declares a response without a body.
    pub fn responds_empty(self, status: u16, text: &str) -> Self {
        self.response(status, json!({ "description": text }))
    }

    fn response(self, status: u16, response: Value) -> Self {
        self.operation["responses"][status.to_string()] = response;
        self
    }

    /// Declares an optional header on the response with this status.
    pub fn response_header(self, status: u16, name: &str, text: &str) -> Self {
        let header = json!({ "description": text, "schema": { "type": "string" } });
        self.operation["responses"][status.to_string()]["headers"][name] = header;
        self
    }
}
