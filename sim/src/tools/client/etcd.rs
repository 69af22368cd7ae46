//! Requests and replies of etcd's JSON gateway, in which keys and values are base64.

use base64::{Engine, engine::general_purpose::STANDARD};
use matrixkv::client::http::Answer;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Ask, foreign_reply::Reply};
use crate::history::Function;

/// The fields of the replies that are used.
#[derive(Deserialize)]
struct Body {
    /// Every reply has one.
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

/// The path and the body of a request.
pub fn request(ask: &Ask, serializable: bool) -> (&'static str, Value) {
    let key = STANDARD.encode(&ask.key);
    let put = json!({ "key": key, "value": STANDARD.encode(ask.value.as_deref().unwrap_or_default()) });
    match (ask.f, &ask.found) {
        (Function::Get, _) => ("/v3/kv/range", json!({ "key": key, "serializable": serializable })),
        (Function::Delete, _) => ("/v3/kv/deleterange", json!({ "key": key })),
        (_, None) => ("/v3/kv/put", put),
        (_, Some(found)) => {
            let compare = match &found.value {
                Some(value) => json!({ "key": key, "target": "VALUE", "value": STANDARD.encode(value) }),
                None => json!({ "key": key, "target": "CREATE", "createRevision": "0" }),
            };
            ("/v3/kv/txn", json!({ "compare": [compare], "success": [{ "requestPut": put }] }))
        }
    }
}

/// The reply to `ask`.
pub fn reply(ask: &Ask, answer: &Answer) -> Reply {
    let text = String::from_utf8_lossy(&answer.body);
    if answer.status != 200 {
        let error = serde_json::from_str::<Value>(&text).ok().and_then(|body| Some(body["error"].as_str()?.to_owned()));
        return Reply::Error(error.unwrap_or_else(|| format!("{} {text}", answer.status)));
    }
    let Ok(body) = serde_json::from_str::<Body>(&text) else {
        return Reply::Nonsense(format!("{text:?}, which is not an etcd reply"));
    };
    match (ask.f, body.kvs.first()) {
        (Function::Get, Some(row)) => match STANDARD.decode(&row.value).map(String::from_utf8) {
            Ok(Ok(value)) => Reply::Done(Some(value)),
            _ => Reply::Nonsense(format!("the value {:?}", row.value)),
        },
        (Function::Cas, _) if !body.succeeded => Reply::Unmet,
        _ => Reply::Done(None),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn answered(f: Function, status: u16, body: &'static str) -> Reply {
        reply(&Ask::new(f, "k".into(), None), &Answer { status, tag: None, body: body.into() })
    }

    #[test]
    fn replies_are_understood_or_nonsense() {
        assert_eq!(
            answered(Function::Get, 200, r#"{"header":{},"kvs":[{"value":"YzEtMQ=="}]}"#),
            Reply::Done(Some("c1-1".into()))
        );
        assert_eq!(answered(Function::Get, 200, r#"{"header":{}}"#), Reply::Done(None));
        assert_eq!(answered(Function::Cas, 200, r#"{"header":{}}"#), Reply::Unmet);
        assert_eq!(
            answered(Function::Set, 503, r#"{"error":"etcdserver: no leader"}"#),
            Reply::Error("etcdserver: no leader".into())
        );
        assert_matches!(answered(Function::Set, 200, "{}"), Reply::Nonsense(_));
    }
}
