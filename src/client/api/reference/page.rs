//! Renders the administrative routes of the OpenAPI description as a Markdown page.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{cell, routes::KEYS_GROUP};

const PAGE_PREAMBLE: &str = "\
<!-- Generated from src/client/api by `BLESS=1 cargo test --lib reference`. -->

# Admin API

This page lists the HTTP routes for administrators, with the fields of their requests and answers. [`matrixkv ctl`](ctl.md) uses them.
[HTTP API](../../docs/api.md) has the routes for keys, and the [statuses of errors](../../docs/api.md#outcomes), whose bodies have the reason in `error`.
Once the cluster has [users](../../docs/security.md#users), a request needs the token of a user with the role that its route names.

Each node describes all its routes in OpenAPI 3.1 at `/openapi.json`, for generators of clients and for tools such as Swagger UI.
Later releases may add fields to an answer.
";

struct ReferencePage<'a> {
    schemas: &'a Value,
    text: String,
    /// The schemas that the page links to. Each is rendered below the first route that uses it.
    linked_schemas: BTreeSet<&'a str>,
    /// The linked schemas that have not been rendered yet.
    unrendered_schemas: Vec<&'a str>,
}

pub(super) fn render_reference_page(api: &Value) -> String {
    let schemas = &api["components"]["schemas"];
    let mut page = ReferencePage {
        schemas,
        text: PAGE_PREAMBLE.into(),
        linked_schemas: BTreeSet::new(),
        unrendered_schemas: Vec::new(),
    };
    for tag in array_items(&api["tags"]).iter().filter(|tag| tag["name"] != KEYS_GROUP) {
        page.text += &format!("\n## {}\n\n{}\n", expect_str(&tag["name"]), expect_str(&tag["description"]));
        for (path, methods) in json_object_entries(&api["paths"]) {
            for (method, operation) in
                json_object_entries(methods).filter(|(_, operation)| operation["tags"][0] == tag["name"])
            {
                page.render_route(&format!("{} {path}", method.to_uppercase()), operation);
            }
        }
    }
    page.text
}

impl<'a> ReferencePage<'a> {
    fn render_route(&mut self, route: &str, operation: &'a Value) {
        let role = operation["security"][0]["token"][0].as_str();
        let role = role.map_or("It needs no token.".into(), |role| format!("It needs the role `{role}`."));
        let sentences = [operation["summary"].as_str(), operation["description"].as_str(), Some(&role)];
        self.text += &format!("\n### `{route}`\n\n{}\n", sentences.into_iter().flatten().collect::<Vec<_>>().join(" "));
        let parameter = |one: &'a Value| {
            let name = format_field_name(expect_str(&one["name"]), one["required"] == true);
            [name, self.type_name(&one["schema"]), expect_str(&one["description"]).into()]
        };
        let parameters = array_items(&operation["parameters"]).iter().map(parameter).collect();
        self.render_table(["parameter", "type", "meaning"], parameters);
        self.render_request_body(&operation["requestBody"]);
        // Skip the errors that all routes share, which appear as references.
        let own = json_object_entries(&operation["responses"]).filter(|(_, response)| response["$ref"].is_null());
        let response_row = |(status, response): (&String, &'a Value)| {
            [status.clone(), self.describe_body_type(&response["content"]), expect_str(&response["description"]).into()]
        };
        let response_rows = own.map(response_row).collect();
        self.render_table(["status", "body", "meaning"], response_rows);
        while !self.unrendered_schemas.is_empty() {
            let name = self.unrendered_schemas.remove(0);
            self.render_schema(name);
        }
    }

    fn render_request_body(&mut self, body: &'a Value) {
        if let Some(json) = body["content"].get("application/json") {
            let kind = self.type_name(&json["schema"]);
            self.text += &format!("\nBody: {kind}, such as `{}`.\n", json["example"]);
        } else if !body.is_null() {
            self.text += &format!("\nBody: {}\n", expect_str(&body["description"]));
        }
    }

    fn describe_body_type(&mut self, content: &'a Value) -> String {
        match json_object_entries(content).next() {
            None => "none".into(),
            Some((media_type, media)) if media["schema"]["type"].is_string() => format!("`{media_type}`"),
            Some((_, media)) => self.type_name(&media["schema"]),
        }
    }

    fn render_schema(&mut self, name: &str) {
        let schema = &self.schemas[name];
        self.text += &format!("\n#### {name}\n\n{}\n", expect_str(&schema["description"]));
        self.write_field_table(schema);
        let words = array_items(&schema["enum"]).iter().zip(array_items(&schema["x-enum-descriptions"]));
        let rows = words.map(|(word, meaning)| [format!("`{word}`"), expect_str(meaning).into()]).collect();
        self.render_table(["value", "meaning"], rows);
        for command in array_items(&schema["oneOf"]) {
            let tag = &command["properties"]["command"]["const"];
            self.text += &format!("\n`\"command\":{tag}`: {}\n", expect_str(&command["description"]));
            self.write_field_table(command);
        }
    }

    fn write_field_table(&mut self, object: &'a Value) {
        // Sort by position in `required`, the only list that preserves the declaration order of the fields.
        let position = |field: &str| array_items(&object["required"]).iter().position(|other| other == field);
        let mut fields: Vec<_> =
            json_object_entries(&object["properties"]).filter(|(_, field)| field["const"].is_null()).collect();
        fields.sort_by_key(|(field, _)| position(field).unwrap_or(usize::MAX));
        let row = |(field, schema): (&String, &'a Value)| {
            [
                format_field_name(field, position(field).is_some()),
                self.type_name(schema),
                expect_str(&schema["description"]).into(),
            ]
        };
        let rows = fields.into_iter().map(row).collect();
        self.render_table(["field", "type", "meaning"], rows);
    }

    /// Describes the type of `schema` in words, with a link if it is a named schema.
    fn type_name(&mut self, schema: &'a Value) -> String {
        if let Some(name) = schema["$ref"].as_str().and_then(|path| path.rsplit('/').next()) {
            if self.linked_schemas.insert(name) {
                self.unrendered_schemas.push(name);
            }
            return format!("[{name}](#{})", name.to_lowercase());
        }
        let kinds: Vec<_> = match (&schema["anyOf"], &schema["type"]) {
            (Value::Array(all), _) => all.iter().map(|one| self.type_name(one)).collect(),
            (_, Value::Array(all)) => all.iter().map(|one| self.builtin_type_name(expect_str(one), schema)).collect(),
            (_, one) => vec![self.builtin_type_name(expect_str(one), schema)],
        };
        kinds.join(", or ")
    }

    fn builtin_type_name(&mut self, name: &str, schema: &'a Value) -> String {
        match (name, &schema["prefixItems"]) {
            ("array", Value::Array(all)) => {
                format!("\\[{}\\]", all.iter().map(|one| self.type_name(one)).collect::<Vec<_>>().join(", "))
            }
            ("array", _) => format!("array of {}", self.type_name(&schema["items"])),
            ("object", _) => format!("object of {}", self.type_name(&schema["additionalProperties"])),
            ("integer", _) if schema["default"].is_number() => {
                format!("integer from {} to {}, by default {}", schema["minimum"], schema["maximum"], schema["default"])
            }
            _ => name.into(),
        }
    }

    fn render_table<const COLUMNS: usize>(&mut self, head: [&str; COLUMNS], rows: Vec<[String; COLUMNS]>) {
        if !rows.is_empty() {
            self.text += &format!("\n| {} |\n{}|\n", head.join(" | "), "|---".repeat(COLUMNS));
            self.text.extend(rows.into_iter().map(|row| format!("| {} |\n", row.map(|text| cell(&text)).join(" | "))));
        }
    }
}

fn format_field_name(name: &str, is_required: bool) -> String {
    format!("`{name}`{}", if is_required { "" } else { " (optional)" })
}

/// Returns `value` as a string. Panics if it is missing, so that no field goes undocumented.
fn expect_str(value: &Value) -> &str {
    value.as_str().expect("every item in the OpenAPI document has a description")
}

fn array_items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn json_object_entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}
