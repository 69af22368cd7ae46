//! A single-member Prophet group that the caller drives step by step. Measures the time spent in Prophet, excluding
//! disk I/O.

use std::{fmt::Display, path::Path, time::Duration};

use matrixkv::{
    config::{ClusterSettings, Config},
    engine::{Batch, Engine},
    env::Disk,
    prophet::{Input, OutgoingMessage, Prophet, ProphetConfig, ReplyTicket},
    types::{ClusterId, ClusterVersion, Incarnation, Instant, NodeToken, ReplicaId, Rng},
    wire::{MemberInfo, ProphetReply, ProphetRequest},
};

const FOLDER: &str = "/prophet";

/// A store that has been silent for this long is marked Down.
const DOWN_TIME: Duration = Duration::from_secs(60);

/// The only member of the Prophet group.
pub struct Member {
    engine: Engine,
    prophet: Prophet,
    /// The simulated time.
    pub now: Instant,
    /// Total real time spent in Prophet.
    pub busy: Duration,
    /// Real time of the longest turn.
    pub longest: Duration,
}

impl Member {
    /// Bootstraps a cluster whose keyspace is split into shards at the keys `cuts`.
    pub fn found(disk: &dyn Disk, cuts: Vec<Vec<u8>>) -> Result<Member, String> {
        disk.create_dir(Path::new(FOLDER)).map_err(text)?;
        let engine = Engine::open(disk, &Path::new(FOLDER).join("prophet.redb")).map_err(text)?;
        let (config, mut batch) = (Config::default(), Batch::new(engine.view()));
        let settings = ClusterSettings { max_store_down_time: DOWN_TIME, ..config.cluster.clone() };
        let founder = MemberInfo {
            id: ReplicaId(1),
            node: NodeToken(u64::MAX),
            name: "prophet".into(),
            peer_address: "prophet:1".into(),
            client_url: String::new(),
            rpc_address: "prophet:2".into(),
            voter: true,
        };
        Prophet::write_bootstrap(ClusterId(1), &founder, ClusterVersion::NEWEST_SUPPORTED, settings, &mut batch)
            .map_err(text)?;
        engine.commit(batch).map_err(text)?;
        let (now, config) = (Instant(1), ProphetConfig { initial_split_keys: cuts, ..ProphetConfig::new(&config) });
        let prophet = Prophet::open(now, Incarnation(1), config, Rng::new(1), &engine.view()).map_err(text)?;
        let mut member = Member { engine, prophet, now, busy: Duration::ZERO, longest: Duration::ZERO };
        member.turn(vec![])?;
        Ok(member)
    }

    /// Passes `inputs` to Prophet in one turn, and returns its replies.
    pub fn turn(&mut self, inputs: Vec<Input>) -> Result<Vec<ProphetReply>, String> {
        let (now, mut took, mut sends) = (self.now, Duration::ZERO, Vec::new());
        timed(&mut took, || inputs.into_iter().for_each(|input| self.prophet.step(now, input)));
        while self.prophet.has_work() {
            let mut batch = Batch::new(self.engine.view());
            let ready = timed(&mut took, || self.prophet.ready(&mut batch)).map_err(text)?;
            if !batch.is_empty() {
                self.engine.commit(batch).map_err(text)?;
                while self.engine.flush().map_err(text)? {}
            }
            sends.extend(ready.send_before_commit);
            sends.extend(ready.send_after_commit);
            sends.extend(timed(&mut took, || self.prophet.advance()));
        }
        self.busy += took;
        self.longest = self.longest.max(took);
        let replies = sends.into_iter().filter_map(|send| match send {
            OutgoingMessage::Reply { reply, .. } => Some(reply),
            _ => None,
        });
        Ok(replies.collect())
    }

    /// Sends one request, and returns Prophet's reply.
    pub fn ask(&mut self, node: NodeToken, request: ProphetRequest) -> Result<ProphetReply, String> {
        let replies = self.turn(vec![Input::Request { ticket: ReplyTicket(0), node, request }])?;
        replies.into_iter().next().ok_or_else(|| "Prophet does not answer".into())
    }
}

fn timed<T>(took: &mut Duration, work: impl FnOnce() -> T) -> T {
    let began = std::time::Instant::now();
    let value = work();
    *took += began.elapsed();
    value
}

fn text(error: impl Display) -> String {
    error.to_string()
}
