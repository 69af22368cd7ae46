//! Describes the routes of the HTTP API. `tests/cluster/openapi.rs` compares them with the routes that a node serves.

use serde_json::{Value, json};

use super::openapi::{OpenApiBuilder, Route};
use crate::api::{
    Outcome,
    batch::MEDIA_TYPE,
    cluster::{Prophet, Shards, Stores},
    export::{
        BackupCommand, ChangesPage, ChangesRequest, ClusterTime, EscapedRange, ExportedMetadata, Page, Revisions,
        RevisionsRequest, RowsRequest,
    },
    keys::{Border, Cut, DeleteRange, Key, Pair, Read, Scanned, Written},
    keyspaces::{Base64, KeyspaceChange, KeyspacePage, KeyspaceRead, KeyspaceWrite, KeyspaceWritten, Keyspaces},
    operators::{Admin, Explained, Operators},
    recovery::{Lost, Recovery},
    restored::{ConfirmRestore, Restored},
    settings::{self, Settings},
    status::{Alive, Ready, Status, Version},
    timeline::Timeline,
    top::Top,
    txn::{Transacted, Transaction},
    upgrade::{Upgrade, UpgradeCommand},
    users::{self, Role, UserChanged, Users},
    verify::{Verified, Verify},
    watch::Watch,
};

/// The name of the route group that `docs/api.md` documents, and that the admin API page therefore omits.
pub(super) const KEYS_GROUP: &str = "Keys";

const BINARY_MEDIA_TYPE: &str = "application/octet-stream";

pub(super) fn openapi_document() -> Value {
    let mut api = OpenApiBuilder::new();
    api.begin_route_group(KEYS_GROUP, "Reads and writes of keys. They are linearizable.");
    add_text_key_routes(&mut api);
    add_binary_key_routes(&mut api);
    add_batch_routes(&mut api);
    add_transaction_routes(&mut api);
    add_consistent_snapshot_routes(&mut api);
    add_range_routes(&mut api);
    add_cluster_state_routes(&mut api);
    add_admin_command_routes(&mut api);
    add_settings_and_user_routes(&mut api);
    add_backup_routes(&mut api);
    add_node_routes(&mut api);
    add_console_routes(&mut api);
    api.finish(
        "A distributed, strongly consistent key-value store. Any node takes any request. Tokens are needed once the \
         cluster has a user, and each route names the role that it needs. HEAD works wherever GET does. Beside the \
         statuses of each route, a request whose head cannot be obeyed may get 400, 412, 414, 415, 417, 431 or 501, \
         and then did not happen.",
    )
}

fn string_schema() -> Value {
    json!({ "type": "string" })
}

fn key_schema() -> Value {
    json!({ "type": "string", "minLength": 1 })
}

/// Returns the schema of a boolean parameter. It declares no default, because generated clients would then always send
/// `false`. The server rejects `consistent=false` together with a snapshot id, and `list=false` together with the token
/// of a watch that began with `list=true`.
fn boolean_schema() -> Value {
    json!({ "type": "boolean" })
}

fn positive_integer_schema(maximum: u64, default: u64) -> Value {
    json!({ "type": "integer", "minimum": 1, "maximum": maximum, "default": default })
}

/// Parameters and responses that the single-key routes share.
impl Route<'_> {
    fn with_key_in_path(self) -> Self {
        self.required_parameter(
            "path",
            "key",
            key_schema(),
            "greeting",
            "The key, percent-encoded. It may have any bytes.",
        )
        .optional_parameter(
            "header",
            "Want-Route-Hint",
            string_schema(),
            "With any value, the answer has `Route-Hint`, which names the node that leads the key.",
        )
    }

    fn with_precondition_headers(self) -> Self {
        self.requires_role(Role::Client)
            .optional_parameter(
                "header",
                "If-Match",
                string_schema(),
                "The key must have one of these `ETag`s; with `*`, be there.",
            )
            .optional_parameter(
                "header",
                "If-None-Match",
                string_schema(),
                "The key must have none of these; with `*`, be missing.",
            )
    }

    fn with_conditional_read_responses(self) -> Self {
        self.with_precondition_headers()
            .responds_empty(304, "`If-None-Match` does not hold.")
            .response_header(304, "ETag", "The version of the value.")
            .responds_json::<Read>(412, "`If-Match` does not hold.")
            .response_header(412, "ETag", "The version of the value, if the key is there.")
    }

    fn with_idempotency_headers(self, text: &str) -> Self {
        self.optional_parameter(
            "header",
            "Idempotency-Key",
            json!({ "type": "string", "minLength": 1, "maxLength": 255 }),
            text,
        )
        .optional_parameter(
            "header",
            "Client-Session",
            json!({ "type": "string", "pattern": "^[!-~]{1,255} [1-9][0-9]{0,15}$" }),
            "A random name, a space, and a number that grows with each write. It replaces `Idempotency-Key`.",
        )
        .with_error_statuses(&[409, 422])
    }

    fn with_common_write_headers(self) -> Self {
        self.with_precondition_headers()
            .with_idempotency_headers(
                "A random name of this write. A copy within ten minutes gets the first answer, and changes nothing.",
            )
            .responds_json::<Written>(200, "The write is done.")
            .with_error_statuses(&[408, 412, 413, 504])
    }

    fn with_value_write_parameters(self) -> Self {
        self.with_common_write_headers()
            .optional_parameter(
                "query",
                "ttl",
                string_schema(),
                "The key is removed after this time, such as `30s` or `1h30m`.",
            )
            .response_header(
                200,
                "ETag",
                "The new version. `/set` has it only with a condition, `ttl` or `Idempotency-Key`.",
            )
    }

    fn with_value_response_headers(self) -> Self {
        self.response_header(200, "ETag", "The version of the value.").response_header(
            200,
            "ttl",
            "The rest of the key's TTL, such as `1500ms`, if it has one.",
        )
    }

    fn with_etcd_rows_header(self) -> Self {
        self.optional_parameter(
            "header",
            "Etcd-Rows",
            json!({ "type": "string", "enum": ["true"] }),
            "For `ctl`: an administrator reaches the rows of etcd's keyspaces too. A write reserves their range first.",
        )
    }

    fn with_admin_command_responses(self, done: &str) -> Self {
        self.requires_role(Role::Admin).responds_json::<Outcome>(200, done).with_error_statuses(&[504])
    }
}

fn add_text_key_routes(api: &mut OpenApiBuilder) {
    api.route("POST /set", "set", "Writes a key.")
        .takes_json_body(Pair { key: "greeting", value: "hello" })
        .with_value_write_parameters();
    api.route("POST /delete", "delete", "Removes a key.")
        .takes_json_body(Key { key: "farewell" })
        .with_common_write_headers();
    api.route("GET /get", "get", "Reads a key.")
        .required_parameter("query", "key", key_schema(), "greeting", "The key.")
        .with_conditional_read_responses()
        .fails_with::<Read>(&[400, 403, 503])
        .responds_json::<Read>(200, "The value, or `found` is false.")
        .response_header(200, "ETag", "The version of the value, if the key is there.");
    api.route("GET /scan", "scan", "Reads keys in their order.")
        .with_description("The rows of a response show one moment, and in a cut those of all pages. A page has about 1 MB at most.")
        .requires_role(Role::Client)
        .optional_parameter("query", "prefix", string_schema(), "The beginning of the keys. It excludes `end`, except with `reverse`.")
        .optional_parameter("query", "prefix-base64", string_schema(), "The beginning of the keys, in base64.")
        .optional_parameter("query", "start", string_schema(), "The first key.")
        .optional_parameter("query", "start-base64", string_schema(), "The first key, in base64.")
        .optional_parameter("query", "end", string_schema(), "The first key beyond the range; empty for the end of all keys.")
        .optional_parameter("query", "end-base64", string_schema(), "The first key beyond the range, in base64.")
        .optional_parameter("query", "reverse", boolean_schema(), "Reads from the last key backwards. It excludes `count-only`.")
        .optional_parameter(
            "query",
            "limit",
            positive_integer_schema(10_000, 100),
            "The most rows in the page. `count-only` takes up to 1,000,000, its default.",
        )
        .optional_parameter("query", "keys-only", boolean_schema(), "Leaves the values out, so that no store reads them.")
        .optional_parameter("query", "count-only", boolean_schema(), "Gives only `count`, the number of keys before `next`.")
        .optional_parameter("query", "consistent", boolean_schema(), "`true` takes a cut for all pages. `false` needs none, and may show a part of a transaction, as a count does.")
        .optional_parameter("query", "cut", string_schema(), "Shows the moment of this cut: of `POST /cuts`, or of the page before.")
        .optional_parameter("header", "Want-Ttls", string_schema(), "For `ctl scan`: with any value, the rows have `ttl` and `stamp`.")
        .with_etcd_rows_header()
        .responds_json::<Scanned>(200, "A page.");
}

fn add_binary_key_routes(api: &mut OpenApiBuilder) {
    api.route("GET /kv/{key}", "getBytes", "Reads a value of any bytes.")
        .with_key_in_path()
        .with_conditional_read_responses()
        .optional_parameter("header", "Range", string_schema(), "One range of bytes, such as `bytes=0-99`.")
        .optional_parameter("header", "If-Range", string_schema(), "`Range` counts only if the value has this `ETag`.")
        .responds_with_media_type(200, BINARY_MEDIA_TYPE, "The value.")
        .with_value_response_headers()
        .responds_with_media_type(206, BINARY_MEDIA_TYPE, "The part of the value that `Range` names.")
        .response_header(206, "ETag", "The version of the value.")
        .response_header(206, "Content-Range", "The bytes that are sent, and the length of the value.")
        .responds_json::<Read>(404, "The key is missing.")
        .responds_json::<Written>(416, "The range begins behind the end of the value.");
    api.route("HEAD /kv/{key}", "head", "Reads the version, the length and the TTL of a value.")
        .with_key_in_path()
        .with_precondition_headers()
        .responds_empty(200, "The key is there.")
        .with_value_response_headers()
        .responds_empty(304, "`If-None-Match` does not hold.")
        .responds_empty(400, "The request is wrong.")
        .responds_empty(401, "The request needs the token of a user.")
        .responds_empty(403, "The user may not read the key.")
        .responds_empty(404, "The key is missing.")
        .responds_empty(412, "`If-Match` does not hold.")
        .responds_empty(503, "The request may be sent again.");
    api.route("PUT /kv/{key}", "putBytes", "Writes a value of any bytes.")
        .with_key_in_path()
        .takes_binary_body("hello", "The value.")
        .with_value_write_parameters();
    api.route("POST /kv/{key}", "postBytes", "Writes a value, as `PUT` does.")
        .with_key_in_path()
        .takes_binary_body("hello", "The value.")
        .with_value_write_parameters();
    api.route("DELETE /kv/{key}", "deleteBytes", "Removes a key of any bytes.")
        .with_key_in_path()
        .with_common_write_headers();
    api.route("POST /import", "import", "Writes a key that is too long for a URL.")
        .required_parameter(
            "query",
            "key-bytes",
            json!({ "type": "integer", "minimum": 1 }),
            8,
            "The length of the key.",
        )
        .takes_binary_body("greetinghello", "The key, and then the value.")
        .with_value_write_parameters();
}

fn add_batch_routes(api: &mut OpenApiBuilder) {
    let example = concat!(r#"{"op":"set","key":"a","value":"1"}"#, "\n", r#"{"op":"get","key":"b"}"#, "\n");
    api.route("POST /batch", "batch", "Runs up to 1,000 independent gets, sets and deletions.")
        .with_description(
            "The parts are not atomic, and have no order. docs/reference/batches.md describes their fields.",
        )
        .requires_role(Role::Client)
        .optional_parameter(
            "header",
            "Want-Route-Hint",
            string_schema(),
            "With any value, lines name the nodes that lead their keys.",
        )
        .takes_json_lines_body(example, "A part in each line.")
        .responds_with_media_type(
            200,
            MEDIA_TYPE,
            "A line with the status of each part, in the order in which they end.",
        )
        .responds_json::<Written>(404, "The node runs a build without this route.")
        .with_error_statuses(&[504]);
}

fn add_transaction_routes(api: &mut OpenApiBuilder) {
    let example = r#"{
        "if": [{ "key": "greeting", "exists": true }],
        "then": [{ "op": "get", "key": "greeting" }, { "op": "add", "key": "visits", "by": 1 }]
    }"#;
    api.route("POST /txn", "txn", "Reads and writes several keys at one moment.")
        .with_description(
            "Transactions are strictly serializable. The user needs the rights for the keys of both branches.",
        )
        .requires_role(Role::Client)
        .with_idempotency_headers(
            "A random name of this transaction. A copy within ten minutes gets its branch, and changes nothing.",
        )
        .with_etcd_rows_header()
        .takes_json_body(Transaction::parse(example.as_bytes()).unwrap())
        .responds_json::<Transacted>(200, "The steps of one branch are done.")
        .with_error_statuses(&[504]);
}

fn add_consistent_snapshot_routes(api: &mut OpenApiBuilder) {
    api.route("POST /cuts", "beginCut", "Begins a cut: one moment across all shards, for `/scan` and `/export`.")
        .with_description("Any node serves its pages. It ends ten seconds after the last one.")
        .requires_role(Role::Client)
        .responds_json::<Cut>(200, "The cut.")
        .responds_json::<Written>(404, "Some nodes run a build without this route.");
    api.route("DELETE /cuts", "endCut", "Ends a cut, so that the stores free its memory.")
        .requires_role(Role::Client)
        .required_parameter("query", "cut", string_schema(), "5f0c2a7e91d3b846", "The cut.")
        .responds_json::<Outcome>(200, "The cut is over.");
}

fn add_range_routes(api: &mut OpenApiBuilder) {
    fn describe_watch_route(route: Route<'_>) -> Route<'_> {
        route
            .requires_role(Role::Client)
            .optional_parameter(
                "header",
                "Last-Event-ID",
                string_schema(),
                "A token. It wins over the parameter `token`.",
            )
            .responds_with_media_type(
                200,
                "text/event-stream",
                "The events, which docs/watches.md describes. The stream has no end.",
            )
            .responds_json::<Written>(404, "Some nodes run a build without this route.")
    }
    let route = api.route("GET /watch", "watch", "Sends the changes of keys, as server-sent events.");
    let mut route = route.with_description(
        "It takes a key, a prefix or a range. Without any it watches all keys, or those of its token.",
    );
    for (name, meaning) in [
        ("key", "One key"),
        ("prefix", "The beginning of the keys"),
        ("start", "The first key"),
        ("end", "The first key beyond the range"),
    ] {
        route = route.optional_parameter("query", name, string_schema(), &format!("{meaning}."));
        route = route.optional_parameter(
            "query",
            &format!("{name}-base64"),
            string_schema(),
            &format!("{meaning}, in base64."),
        );
    }
    describe_watch_route(route)
        .optional_parameter("query", "list", boolean_schema(), "Sends the present keys first.")
        .optional_parameter(
            "query",
            "token",
            string_schema(),
            "The `id` of the last event that has arrived. The watch goes on behind it.",
        );
    let route = api.route("POST /watch", "watchFrom", "Sends these changes for a token that is too long for a URL.");
    describe_watch_route(route.takes_json_body(Watch {
        prefix: Some("jobs/".into()),
        list: Some(true),
        ..Watch::default()
    }));
    api.route("POST /delete-range", "deleteRange", "Removes the keys of a prefix or a range, or all keys.")
        .with_description(
            "Each shard removes its keys by itself. After 504 a part may be removed, and a repetition finishes it.",
        )
        .requires_role(Role::Client)
        .takes_json_body(DeleteRange { prefix: Some("jobs/".into()), ..DeleteRange::default() })
        .responds_json::<Outcome>(200, "The keys are removed.")
        .responds_json::<Written>(404, "Some nodes run a build without this route.")
        .with_error_statuses(&[504]);
}

fn add_cluster_state_routes(api: &mut OpenApiBuilder) {
    api.begin_route_group(
        "The state of the cluster",
        "While Prophet does not answer, `/shards`, `/stores` and `/prophet` show what the node heard last. `/shards` \
         also asks the stores, and shows no leader for a shard that cannot serve.",
    );
    api.route("GET /status", "status", "Says whether the cluster is healthy, and what to do if it is not.")
        .requires_role(Role::Viewer)
        .optional_parameter(
            "query",
            "can-stop",
            string_schema(),
            "The name of a node. The answer then says whether it may stop now.",
        )
        .responds_json::<Status>(200, "The diagnosis, also of a cluster that is not healthy.")
        .responds_json::<Written>(404, "The cluster has no such node.");
    api.route("GET /shards", "shards", "Lists the shards with their replicas and leaders.")
        .requires_role(Role::Viewer)
        .optional_parameter(
            "query",
            "local",
            json!({ "type": "boolean", "default": false }),
            "Only the shards of this node.",
        )
        .responds_json::<Shards>(200, "The shards.");
    api.route("GET /stores", "stores", "Lists the stores.")
        .requires_role(Role::Viewer)
        .responds_json::<Stores>(200, "The stores.");
    api.route("GET /timeline", "timeline", "Lists the recent events of all nodes.")
        .requires_role(Role::Viewer)
        .responds_json::<Timeline>(200, "The events.");
    api.route("GET /prophet", "prophet", "Lists the members of Prophet.")
        .requires_role(Role::Viewer)
        .responds_json::<Prophet>(200, "The members and their leader.");
    api.route("GET /operators", "operators", "Shows what Prophet does and did, and why.")
        .requires_role(Role::Viewer)
        .responds_json::<Operators>(200, "The operators and decisions.");
    api.route("GET /explain", "explain", "Says why the replicas of a shard are where they are.")
        .with_description(
            "A shard that does not exist gets 400, and one that has not reported to Prophet yet gets 503.",
        )
        .requires_role(Role::Viewer)
        .required_parameter(
            "query",
            "shard",
            json!({ "type": "integer", "format": "int64", "minimum": 0 }),
            1,
            "The number of the shard.",
        )
        .responds_json::<Explained>(200, "The reasons.");
}

fn add_admin_command_routes(api: &mut OpenApiBuilder) {
    api.begin_route_group(
        "Commands",
        "`matrixkv ctl` sends these requests, and then waits until the cluster shows their effect.",
    );
    api.route("POST /split", "split", "Splits a shard, so that the key is the first one of a new shard.")
        .requires_role(Role::Admin)
        .takes_json_body(Key { key: "m" })
        .responds_json::<Written>(200, "A shard begins at the key.")
        .with_error_statuses(&[504]);
    api.route("POST /presplit", "presplit", "Splits a shard ahead of a load. Prophet may merge the parts again.")
        .with_description("A key at which a shard begins already gets 400.")
        .requires_role(Role::Admin)
        .takes_json_body(Border { key: Some("p".into()), key_base64: None })
        .responds_json::<Written>(200, "A shard begins at the key.")
        .responds_json::<Written>(404, "Some nodes run a build without this route.")
        .with_error_statuses(&[504]);
    api.route("POST /merge", "merge", "Merges the shard that begins at the key into the one before it.")
        .with_description("A key at which no shard begins, and a shard that is too large to be merged, get 400.")
        .requires_role(Role::Admin)
        .takes_json_body(Border { key: Some("m".into()), key_base64: None })
        .responds_json::<Written>(200, "No shard begins at the key.")
        .responds_json::<Written>(404, "Some nodes run a build without this route.")
        .with_error_statuses(&[504]);
    api.route("POST /operators", "operate", "Moves a leader or a replica, or changes the state of a store or member.")
        .takes_json_body(Admin::Undrain { store: 1 })
        .with_admin_command_responses("The command is decided, and its work begins.");
    api.route("GET /recovery", "previewRecovery", "Shows the result of giving up stores, and changes nothing.")
        .with_description("The node asks all nodes that are left, so it needs no leader of Prophet.")
        .requires_role(Role::Viewer)
        .optional_parameter(
            "query",
            "lost",
            json!({ "type": "array", "items": string_schema() }),
            "The name of a lost node, or the number of its store. Repeat the parameter for each one.",
        )
        .responds_json::<Recovery>(200, "The result that a recovery would have.")
        .responds_json::<Written>(404, "Some nodes run a build without this route.");
    api.route("GET /keyspaces", "keyspaces", "Shows the keyspaces of etcd's API with their figures.")
        .requires_role(Role::Viewer)
        .responds_json::<Keyspaces>(200, "The keyspaces that have been used.");
    api.route("GET /top", "top", "Shows the busiest users, addresses and keys, and the latest slow requests.")
        .requires_role(Role::Admin)
        .responds_json::<Top>(200, "The requests of all nodes that answer.");
    api.route("POST /verify", "verify", "Lets all stores read their data, and repair what is damaged.")
        .requires_role(Role::Admin)
        .takes_json_body(Verify::default())
        .responds_json::<Verified>(200, "The stores that answer have begun.")
        .responds_json::<Written>(404, "Some nodes run a build without this route.");
    api.route("GET /verify", "verification", "Shows the progress of the verification, and the damage that is known.")
        .with_description("When no store reads its data any more, the node also compares the hashes of all replicas.")
        .requires_role(Role::Viewer)
        .responds_json::<Verified>(200, "The state of each store.")
        .responds_json::<Written>(404, "Some nodes run a build without this route.");
    api.route(
        "GET /upgrade",
        "upgrade",
        "Shows the versions of the cluster and of its nodes, and who holds an upgrade.",
    )
    .requires_role(Role::Viewer)
    .responds_json::<Upgrade>(200, "The versions.");
    api.route("POST /upgrade", "finishUpgrade", "Finishes an upgrade that nodes hold open.")
        .with_description(
            "It gets 400 while a node runs an older build. Repeat it if the asked node restarts before the end.",
        )
        .requires_role(Role::Admin)
        .takes_json_body(UpgradeCommand::Finish {})
        .responds_json::<Upgrade>(200, "The version of the cluster rises within a few heartbeats.");
    api.route("POST /prophet", "recoverProphet", "Recovers Prophet after the loss of its majority.")
        .with_description("If most members are on the lost nodes, one of the others goes on alone.")
        .takes_json_body(Lost { lost: vec!["node1".into(), "node2".into()], stores: None })
        .with_admin_command_responses("Prophet has a leader.");
    api.route("GET /restored", "restored", "Shows this node's part in a restore from snapshots of volumes.")
        .requires_role(Role::Viewer)
        .responds_json::<Restored>(200, "The restore for which the node waits, or its last one.");
    api.route("POST /restored", "confirmRestore", "Lets a waiting restore go on without some stores, or with a loss.")
        .with_description(
            "The waiting nodes keep this in memory only, so repeat it if all of them restart before the decision.",
        )
        .requires_role(Role::Admin)
        .takes_json_body(ConfirmRestore { name: "monday".into(), without: vec!["node2".into()], accept_loss: false })
        .responds_json::<Restored>(200, "The restore afterwards.");
}

fn add_settings_and_user_routes(api: &mut OpenApiBuilder) {
    api.begin_route_group("Settings and users", "Prophet keeps them for the whole cluster.");
    api.route("GET /config", "settings", "Lists the settings of the cluster.")
        .requires_role(Role::Viewer)
        .responds_json::<Settings>(200, "The settings.");
    api.route("POST /config", "changeSetting", "Changes a setting.")
        .takes_json_body(settings::Change { key: "shard-capacity".into(), value: "32MB".into() })
        .with_admin_command_responses("The cluster has the new value.");
    api.route("GET /users", "users", "Lists the users.")
        .requires_role(Role::Admin)
        .responds_json::<Users>(200, "The users.");
    let put = users::Change::Put {
        name: "shop".into(),
        token_hash: "0123456789abcdef".repeat(4),
        role: Role::Client,
        read: vec!["prices/".into()],
        write: vec!["orders/".into()],
        keyspace: None,
        prefixes_apply: None,
        backup: false,
    };
    api.route("POST /users", "changeUser", "Adds, replaces or removes a user, or changes its token or its rights.")
        .with_description("The first user must have the role `admin`, and the last one cannot be removed. The answer waits a bounded time for the running nodes.")
        .requires_role(Role::Admin)
        .takes_json_body(put)
        .responds_json::<UserChanged>(200, "The change is decided.")
        .with_error_statuses(&[504]);
}

fn add_backup_routes(api: &mut OpenApiBuilder) {
    fn add_export_route(route: Route<'_>) -> Route<'_> {
        route
            .requires_role(Role::Admin)
            .optional_parameter(
                "query",
                "view",
                string_schema(),
                "The `view` in `next` of the page before; none for the first page.",
            )
            .optional_parameter(
                "query",
                "cut",
                string_schema(),
                "A cut of `POST /cuts`. The pages of all shards then show its moment.",
            )
            .optional_parameter(
                "query",
                "bytes",
                positive_integer_schema(1 << 20, 1 << 20),
                "About so many bytes of keys and values in the page.",
            )
            .with_etcd_rows_header()
            .responds_json::<Page>(200, "A page.")
    }
    api.begin_route_group("Backups", "`matrixkv ctl backup` uses these routes. The right to back up opens them too.");
    let route = api.route("GET /export", "export", "Reads the rows of one shard as of one moment, page by page.");
    add_export_route(route.optional_parameter(
        "query",
        "from",
        string_schema(),
        "The first key, escaped as in the answers. It chooses the shard.",
    ));
    let route = api.route("POST /export", "exportFrom", "Reads such a page from a key that is too long for a URL.");
    add_export_route(route.takes_binary_body("greeting", "The first key, without escapes."));
    api.route("GET /export/metadata", "exportMetadata", "Reads the settings, and the users with their tokens' hashes.")
        .requires_role(Role::Admin)
        .responds_json::<ExportedMetadata>(200, "The users and settings.");
    api.route(
        "GET /time",
        "time",
        "Reads the wall clock of a majority of the nodes, by which a restore shortens TTLs.",
    )
    .requires_role(Role::Client)
    .responds_json::<ClusterTime>(200, "The time.")
    .responds_json::<Written>(404, "Some nodes run a build without this route.");
    let cut = String::from("5f3a9c01d2e4b678");
    let range = EscapedRange { start: "jobs/".into(), end: "jobs0".into() };
    api.route(
        "POST /export/revisions",
        "exportRevisions",
        "Reads the revision and the locked keys of each shard in a cut.",
    )
    .requires_role(Role::Admin)
    .takes_json_body(RevisionsRequest { cut: cut.clone() })
    .responds_json::<Revisions>(200, "The shards. Their stores keep the keys of all further changes for a while.")
    .responds_json::<Written>(404, "Some nodes run a build without this route.");
    api.route(
        "POST /export/changes",
        "exportChanges",
        "Lists the keys that have changed between a revision and a cut.",
    )
    .requires_role(Role::Admin)
    .takes_json_body(ChangesRequest { cut: cut.clone(), range, after: 7 })
    .responds_json::<ChangesPage>(200, "A page.")
    .responds_json::<Written>(404, "Some nodes run a build without this route.");
    api.route(
        "POST /export/rows",
        "exportRows",
        "Reads some keys or a range in a cut, also among the rows of etcd's API.",
    )
    .requires_role(Role::Admin)
    .takes_json_body(RowsRequest { cut, keys: vec!["greeting".into()], range: None, bytes: None })
    .responds_json::<Page>(200, "A page.")
    .responds_json::<Written>(404, "Some nodes run a build without this route.");
    let key = Base64("greeting".into());
    let keyspace = String::from("default");
    api.route("POST /keyspaces/read", "readKeyspace", "Reads keys of a keyspace of etcd's API, for a restore.")
        .requires_role(Role::Admin)
        .takes_json_body(KeyspaceRead {
            keyspace: keyspace.clone(),
            start: key.clone(),
            end: Base64::default(),
            leases: vec![],
        })
        .responds_json::<KeyspacePage>(200, "A page.")
        .responds_json::<Written>(404, "The node runs a build without this route.");
    let changes = vec![KeyspaceChange { key, value: Some(Base64("hello".into())), lease: 0 }];
    api.route(
        "POST /keyspaces/write",
        "writeKeyspace",
        "Puts and deletes keys of a keyspace of etcd's API, for a restore.",
    )
    .with_description("No key changes that was written after the given revision, so the request can be repeated.")
    .requires_role(Role::Admin)
    .takes_json_body(KeyspaceWrite { keyspace, generation: 0, revision: 1, changes })
    .responds_json::<KeyspaceWritten>(200, "The outcome.")
    .responds_json::<Written>(404, "Some nodes run a build without this route.")
    .with_error_statuses(&[504]);
    api.route("POST /backups", "noteBackup", "Notes the time of a backup or a point, or begins or ends a restore.")
        .takes_json_body(BackupCommand::Done {})
        .with_admin_command_responses("The command is done.")
        .responds_json::<Written>(404, "Some nodes run a build without this route.");
}

fn add_node_routes(api: &mut OpenApiBuilder) {
    api.begin_route_group("One node", "These routes concern the node that is asked.");
    api.route("GET /health", "health", "Says that the process is alive.").responds_json::<Alive>(200, "It is alive.");
    api.route("GET /ready", "ready", "Says whether the node can serve requests.")
        .optional_parameter("query", "verbose", json!({ "type": "string", "maxLength": 0 }), "Lists the checks. It has no value.")
        .optional_parameter(
            "query",
            "strict",
            json!({ "type": "boolean" }),
            "After each start the node is not ready until its peers reach it, and no shard lacks a replica because of it.",
        )
        .responds_json::<Ready>(200, "The node is ready.")
        .responds_json::<Ready>(503, "The node is not ready.")
        .with_error_statuses(&[400]);
    api.route("GET /version", "version", "Names the build.").responds_json::<Version>(200, "The versions.");
    api.route("GET /metrics", "metrics", "Gives the metrics of the node to Prometheus.")
        .requires_role(Role::Viewer)
        .responds_with_media_type(200, "application/openmetrics-text", "The metrics.");
    api.route("GET /openapi.json", "openapi", "Describes the API in OpenAPI 3.1.").responds_with_media_type(
        200,
        "application/json",
        "The description.",
    );
}

fn add_console_routes(api: &mut OpenApiBuilder) {
    api.begin_route_group("The console", "The console is a page that shows the cluster live.");
    api.route("GET /", "root", "Leads to the console.")
        .responds_empty(307, "The console is at `/ui/`.")
        .response_header(307, "Location", "`/ui/`");
    api.route("GET /ui", "consoleWithoutSlash", "Leads to the console.")
        .responds_empty(308, "The console is at `/ui/`.")
        .response_header(308, "Location", "`/ui/`");
    api.route("GET /ui/", "console", "Gives the page.").requires_role(Role::Viewer).responds_with_media_type(
        200,
        "text/html",
        "The page.",
    );
    api.route("GET /ui/app.js", "consoleScript", "Gives its script.").responds_with_media_type(
        200,
        "text/javascript",
        "The script.",
    );
    api.route("GET /ui/style.css", "consoleStyle", "Gives its style sheet.").responds_with_media_type(
        200,
        "text/css",
        "The styles.",
    );
    api.route("GET /ui/icon.svg", "consoleIcon", "Gives its icon.").responds_with_media_type(
        200,
        "image/svg+xml",
        "The icon.",
    );
    api.route("GET /ui/events", "consoleEvents", "Sends the page what changes, as server-sent events.")
        .with_description("The stream has no end. Its events serve the console alone, and may change with any release.")
        .requires_role(Role::Viewer)
        .responds_with_media_type(200, "text/event-stream", "The events.");
}
