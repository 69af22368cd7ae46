//! Requests and replies of etcd's JSON gateway, in which keys and values are base64.

use base64::{Engine, engine::general_purpose::STANDARD};
use serde::Deserialize;
use serde_json::json;

use super::Operation;
use crate::{
    client::{
        Error, Outcome,
        http::{Request, Response},
    },
    history::Function,
};

/// The fields of the replies that are used.
#[derive(Deserialize)]
struct Body {
    /// Required, so that JSON that is not an etcd response fails to parse.
    #[serde(rename = "header")]
    _header: serde::de::IgnoredAny,
    #[serde(default)]
    kvs: Vec<Row>,
    #[serde(default)]
    succeeded: bool,
}

#[derive(Deserialize)]
struct Row {
    #[serde(default)]
    value: String,
}

/// Returns the gateway request for `operation`.
pub fn request(operation: &Operation, serializable: bool) -> Request {
    let key = STANDARD.encode(&operation.key);
    let put = json!({ "key": key, "value": STANDARD.encode(operation.value.as_deref().unwrap_or_default()) });
    match (operation.f, &operation.expected) {
        (Function::Get, _) => Request::post("/v3/kv/range", json!({ "key": key, "serializable": serializable })),
        (Function::Delete, _) => Request::post("/v3/kv/deleterange", json!({ "key": key })),
        (_, None) => Request::post("/v3/kv/put", put),
        (_, Some(expected)) => {
            let compare = match &expected.value {
                Some(value) => json!({ "key": key, "target": "VALUE", "value": STANDARD.encode(value) }),
                None => json!({ "key": key, "target": "CREATE", "createRevision": "0" }),
            };
            Request::post("/v3/kv/txn", json!({ "compare": [compare], "success": [{ "requestPut": put }] }))
        }
    }
}

/// Returns the outcome of an operation `f` that received `response`.
pub fn outcome(f: Function, response: &Response) -> Outcome<Option<String>> {
    let text = response.text();
    if response.status != 200 {
        let error = response.json()["error"].as_str().map(String::from);
        return Err(Error::Unknown(error.unwrap_or_else(|| format!("{} {text}", response.status))));
    }
    let Ok(body) = serde_json::from_str::<Body>(&text) else {
        return Err(Error::Invalid(format!("{text:?}, which is not an etcd reply")));
    };
    match (f, body.kvs.first()) {
        (Function::Get, Some(row)) => match STANDARD.decode(&row.value).map(String::from_utf8) {
            Ok(Ok(value)) => Ok(Some(value)),
            _ => Err(Error::Invalid(format!("the value {:?}", row.value))),
        },
        (Function::Cas, _) if !body.succeeded => Err(Error::Unmet),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn parse(f: Function, status: u16, body: &'static str) -> Outcome<Option<String>> {
        outcome(f, &Response { status, body: body.into(), ..Response::default() })
    }

    #[test]
    fn replies_are_understood_or_nonsense() {
        assert_eq!(parse(Function::Get, 200, r#"{"header":{},"kvs":[{"value":"YzEtMQ=="}]}"#), Ok(Some("c1-1".into())));
        assert_eq!(parse(Function::Get, 200, r#"{"header":{}}"#), Ok(None));
        assert_eq!(parse(Function::Cas, 200, r#"{"header":{}}"#), Err(Error::Unmet));
        assert_eq!(
            parse(Function::Set, 503, r#"{"error":"etcdserver: no leader"}"#),
            Err(Error::Unknown("etcdserver: no leader".into()))
        );
        assert_matches!(parse(Function::Set, 200, "{}"), Err(Error::Invalid(_)));
    }
}
