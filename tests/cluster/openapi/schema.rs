//! The part of JSON Schema that the description uses. It is stricter than the standard: an object may have no field
//! that its schema does not declare. `tests/soak/openapi.sh` judges by the standard.

use serde_json::{Value, json};

/// Keywords that say nothing about the shape of a value.
const IGNORED: [&str; 10] = [
    "description",
    "x-enum-descriptions",
    "examples",
    "readOnly",
    "default",
    "format",
    "minimum",
    "maximum",
    "pattern",
    "minLength",
];

pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// The part of `api` that `part` refers to, or else `part` itself.
pub fn resolve<'a>(api: &'a Value, part: &'a Value) -> &'a Value {
    part["$ref"].as_str().map_or(part, |path| api.pointer(&path[1..]).unwrap())
}

/// Whether `value` fits `schema`, or the first reason against it.
pub fn fit(api: &Value, schema: &Value, value: &Value) -> Result<(), String> {
    let fitting = |schemas: &Value| list(schemas).iter().filter(|one| fit(api, one, value).is_ok()).count();
    for (keyword, rule) in entries(schema) {
        let holds = match keyword.as_str() {
            "$ref" => fit(api, resolve(api, schema), value).map(|()| true)?,
            "type" => rule == kind(value) || list(rule).iter().any(|one| one == kind(value)),
            "const" => rule == value,
            "enum" => list(rule).contains(value),
            "anyOf" => fitting(rule) > 0,
            "oneOf" => fitting(rule) == 1,
            "required" => list(rule).iter().all(|name| value.get(name.as_str().unwrap()).is_some()),
            "properties" | "additionalProperties" => fit_fields(api, schema, value).map(|()| true)?,
            "items" => list(value).iter().try_for_each(|item| fit(api, rule, item)).map(|()| true)?,
            "prefixItems" => list(rule).iter().zip(list(value)).all(|(rule, item)| fit(api, rule, item).is_ok()),
            "minItems" => list(value).len() as u64 >= rule.as_u64().unwrap(),
            "maxItems" => list(value).len() as u64 <= rule.as_u64().unwrap(),
            other if IGNORED.contains(&other) => true,
            other => panic!("this test does not know the keyword {other}"),
        };
        if !holds {
            return Err(format!("{value} does not fit {keyword}: {rule}"));
        }
    }
    Ok(())
}

fn fit_fields(api: &Value, schema: &Value, object: &Value) -> Result<(), String> {
    let others = schema.get("additionalProperties").filter(|others| others.is_object());
    entries(object).try_for_each(|(name, field)| {
        let declared = schema["properties"].get(name).or(others);
        fit(api, declared.ok_or_else(|| format!("the field {name} is not described"))?, field)
    })
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

#[test]
fn a_wrong_missing_or_undeclared_field_does_not_fit() {
    let api = super::description();
    let fits = |value| fit(&api, &json!({ "$ref": "#/components/schemas/Shards" }), &value).is_ok();
    assert!(fits(json!({ "store-id": 1, "shards": null })));
    assert!(!fits(json!({ "store-id": "1", "shards": null })));
    assert!(!fits(json!({ "store-id": 1 })));
    assert!(!fits(json!({ "store-id": 1, "shards": [{}] })));
    assert!(!fits(json!({ "store-id": 1, "shards": null, "other": 1 })));
}
