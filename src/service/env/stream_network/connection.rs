//! An open connection between two nodes: hellos, then envelopes in both directions.

use std::{future::pending, io, pin::pin, sync::Arc, time::Duration};

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use super::{HELLO_MAX, Shared, goodbye::Writes, lock, outbox::Outbox};
use crate::{
    env::{
        Channel, Env, Identity, NetworkEvent, Via,
        failures::TIMED_OUT,
        link::{
            self, Event, Hello, Link, Verdict,
            frame::{self, Frame},
        },
        within,
    },
    log,
    probe::probe,
    threshold::{Threshold, threshold},
    types::ClusterId,
    wire::{Body, Envelope},
};

/// Bytes of one read.
const READ_BYTES: usize = 64 << 10;

/// Bytes of frames in one write. A larger frame is written alone.
const WRITE_BYTES: Threshold<usize> = threshold!("link-write-bytes", 256 << 10);

/// After a refusal this side reads on for this time and this many bytes, until the other side closes. Closing a socket
/// with unread bytes would reset it, and the reset could overtake the reason.
const FAREWELL_MAX: Duration = Duration::from_secs(1);
const FAREWELL_BYTES_MAX: u64 = 1 << 20;

/// The time for the answers to the writes that a node has taken before it stops: the default deadline of a request,
/// after which its caller has given up. The caller's later requests wait meanwhile.
const ANSWERS_MAX: Duration = Duration::from_secs(5);
const ANSWERS_POLL: Duration = Duration::from_millis(2);

/// The time for which a node of another cluster is overheard: a member without a leader asks for votes within it.
const OVERHEAR_MAX: Duration = Duration::from_secs(3);

/// The end of a connection.
pub(super) enum End {
    /// One side refused the other, which had this identity.
    Verdict(Option<Identity>, Verdict),
    /// It could not be opened, or it broke.
    Broken(String),
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        End::Broken(error.to_string())
    }
}

/// The end of a connection that took too long to open.
fn too_slow() -> End {
    End::Broken(TIMED_OUT.into())
}

/// A connection on which both sides have sent a hello.
pub(super) struct Connection<E: Env> {
    reader: ReadHalf<E::Stream>,
    writer: Writer<E>,
    link: Link,
    peer: Identity,
}

/// The sending half.
struct Writer<E: Env> {
    stream: WriteHalf<E::Stream>,
    /// The last hello that this side sent.
    hello: Hello,
    frames: Vec<u8>,
    /// A write has begun and not ended, so the other side could not read another frame.
    inside_frame: bool,
}

impl<E: Env> Connection<E> {
    /// Sends a hello on a stream that this node dialled for `channel`, and waits for the answer.
    pub(super) async fn dialled(shared: &Shared<E>, stream: E::Stream, channel: Channel) -> Result<Self, End> {
        let (mut reader, stream) = tokio::io::split(stream);
        let mut writer = Writer::new(stream, Hello::of(&shared.identity, channel));
        let mut link = Link::new(&[channel], shared.limits.frame_bytes_max);
        let hear = async {
            writer.send_hello().await?;
            hear_hello(shared, &mut reader, &mut link).await
        };
        let heard = within(&shared.env, HELLO_MAX, hear).await.unwrap_or_else(|| Err(too_slow()));
        Self::stand(shared, reader, writer, link, heard.map(|(peer, _)| peer)).await
    }

    /// Waits for a hello on an accepted stream, and answers it.
    pub(super) async fn accepted(shared: &Shared<E>, stream: E::Stream, channels: &[Channel]) -> Result<Self, End> {
        let (mut reader, stream) = tokio::io::split(stream);
        // The other side chooses the channel, so this hello is not sent before that.
        let mut writer = Writer::new(stream, Hello::of(&shared.identity, Channel::Raft));
        let mut link = Link::new(channels, shared.limits.frame_bytes_max);
        let hear = async {
            let (peer, channel) = hear_hello(shared, &mut reader, &mut link).await?;
            writer.hello = Hello::of(&shared.identity, channel);
            writer.send_hello().await?;
            Ok(peer)
        };
        let heard = within(&shared.env, HELLO_MAX, hear).await.unwrap_or_else(|| Err(too_slow()));
        if let Err(end @ End::Verdict(Some(peer), Verdict::Refuse(link::Refusal::Cluster { .. }))) = &heard
            && channels == [Channel::Member]
            && lock(&shared.overheard).take_if(|cluster| *cluster == peer.cluster).is_some()
        {
            if within(&shared.env, OVERHEAR_MAX, overhear(shared, &mut reader, &mut writer)).await.flatten().is_some() {
                shared.report(NetworkEvent::CalledAsMember { peer: *peer }).await;
            }
            writer.send_refusal(shared, &mut reader, end).await;
            // Reported as a refusal, this would make the node overhear every connection of that cluster.
            return Err(End::Broken("it is of another cluster".into()));
        }
        Self::stand(shared, reader, writer, link, heard).await
    }

    async fn stand(
        shared: &Shared<E>,
        mut reader: ReadHalf<E::Stream>,
        writer: Writer<E>,
        link: Link,
        heard: Result<Identity, End>,
    ) -> Result<Self, End> {
        match heard {
            Ok(peer) => Ok(Self { reader, writer, link, peer }),
            Err(end) => {
                writer.send_refusal(shared, &mut reader, &end).await;
                Err(end)
            }
        }
    }

    /// The other side's identity.
    pub(super) fn peer(&self) -> Identity {
        self.peer
    }

    /// Moves envelopes in both directions until one side ends or refuses. Neither direction waits for the other.
    pub(super) async fn run(self, shared: &Arc<Shared<E>>, via: &Via, outbox: &Outbox, writes: &Writes) -> End {
        let Self { mut reader, mut writer, mut link, peer } = self;
        let channel = writer.hello.channel;
        let end = {
            let mut reading = pin!(read(shared, &mut reader, &mut link, via, channel, writes));
            let leaving = async {
                if matches!(via, Via::Accepted(_)) && channel.has_writes() {
                    leave(shared, writes, outbox).await;
                }
                pending().await
            };
            tokio::select! {
                biased;
                end = leaving => end,
                // The writer comes before the reader: it pauses when the socket is full, while a busy reader could use
                // all of the task's time. If it fails, the other side may have sent the reason.
                end = writer.run(shared, peer, outbox, writes) => {
                    within(&shared.env, FAREWELL_MAX, reading).await.unwrap_or(end)
                }
                end = &mut reading => end,
            }
        };
        if let End::Verdict(_, left @ Verdict::Left(goodbye)) = &end {
            let calls = writes.not_taken(*goodbye);
            probe!(Routing, !calls.is_empty(), "a node that stops has not taken a write that was sent to it");
            shared.report(NetworkEvent::NotTaken { calls }).await;
            return End::Broken(left.to_string());
        }
        writer.send_refusal(shared, &mut reader, &end).await;
        end
    }
}

/// When the node stops: takes no further envelope, and lets the writer say goodbye after the last answer.
async fn leave<E: Env>(shared: &Shared<E>, writes: &Writes, outbox: &Outbox) {
    shared.leaving.signal().raised().await;
    writes.close();
    let answered = async {
        while !writes.are_answered() {
            shared.env.sleep(ANSWERS_POLL).await;
        }
    };
    within(&shared.env, ANSWERS_MAX, answered).await;
    outbox.hang_up();
}

/// Reads until the first hello.
async fn hear_hello<E: Env>(
    shared: &Shared<E>,
    reader: &mut ReadHalf<E::Stream>,
    link: &mut Link,
) -> Result<(Identity, Channel), End> {
    loop {
        match shared.next(link)? {
            Some(Event::Hello(peer, channel)) => return Ok((peer, channel)),
            Some(Event::Envelope(..)) => unreachable!("a link gives no envelope before the hello"),
            None => fill(reader, link).await?,
        }
    }
}

/// Sends a hello without a cluster, which the other side accepts, and reads until a raft message of Prophet comes. No
/// message is passed on. `None` if the connection ends before.
async fn overhear<E: Env>(shared: &Shared<E>, reader: &mut ReadHalf<E::Stream>, writer: &mut Writer<E>) -> Option<()> {
    let ours = Identity { cluster: ClusterId::NONE, ..shared.identity.get() };
    writer.hello = Hello::new(ours, Channel::Member);
    writer.send_hello().await.ok()?;
    let mut input = BytesMut::new();
    loop {
        match frame::take(&mut input, shared.limits.frame_bytes_max).ok()? {
            Some(Frame::Envelope(Envelope { body: Body::Member { .. }, .. })) => return Some(()),
            Some(_) => {}
            None if reader.read_buf(&mut input).await.ok()? == 0 => return None,
            None => {}
        }
    }
}

/// Reads and reports events until the connection ends.
async fn read<E: Env>(
    shared: &Shared<E>,
    reader: &mut ReadHalf<E::Stream>,
    link: &mut Link,
    via: &Via,
    channel: Channel,
    writes: &Writes,
) -> End {
    loop {
        let result = match shared.next(link) {
            Ok(Some(Event::Envelope(sender, body))) => {
                if writes.take(sender.seq, &body) {
                    shared.report(NetworkEvent::Message { channel, sender, via: via.clone(), body }).await;
                }
                Ok(())
            }
            Ok(Some(Event::Hello(peer, _))) => {
                shared.report_contact(peer).await;
                Ok(())
            }
            Ok(None) => fill(reader, link).await,
            Err(end) => Err(end),
        };
        if let Err(end) = result {
            return end;
        }
    }
}

async fn fill<S: tokio::io::AsyncRead + Unpin>(reader: &mut S, link: &mut Link) -> Result<(), End> {
    let input = link.input();
    input.reserve(READ_BYTES);
    match reader.read_buf(input).await? {
        0 => Err(End::Broken("the other side closed".into())),
        _ => Ok(()),
    }
}

impl<E: Env> Shared<E> {
    /// The next event of `link`, judged with this node's present identity.
    fn next(&self, link: &mut Link) -> Result<Option<Event>, End> {
        let event = link.next(&self.identity.get());
        event.map_err(|verdict| End::Verdict(link.claimed(), verdict))
    }
}

impl<E: Env> Writer<E> {
    fn new(stream: WriteHalf<E::Stream>, hello: Hello) -> Self {
        Self { stream, hello, frames: Vec::new(), inside_frame: false }
    }

    async fn send_hello(&mut self) -> io::Result<()> {
        link::put_hello(&mut self.frames, &self.hello);
        self.write().await
    }

    /// Writes queued envelopes until the connection ends.
    async fn run(&mut self, shared: &Shared<E>, peer: Identity, outbox: &Outbox, writes: &Writes) -> End {
        loop {
            outbox.filled().await;
            // Otherwise each request that a node passes on would have a system call of its own, on both nodes.
            shared.env.let_others_run().await;
            let bodies = outbox.take(WRITE_BYTES.get() as u64);
            if bodies.is_empty() && outbox.is_hung_up() {
                if let Some(goodbye) = writes.goodbye() {
                    frame::put_goodbye(&mut self.frames, goodbye);
                    let _ = self.write().await;
                }
                // The other side closes too when it reads the end, and so the reader ends.
                let _ = self.stream.shutdown().await;
                return End::Broken("this side closed".into());
            }
            self.put(shared, peer, bodies, writes);
            if let Err(error) = self.write().await {
                return error.into();
            }
        }
    }

    /// Encodes `bodies`, after another hello if this node has learnt its cluster or store, or of an older build.
    fn put(&mut self, shared: &Shared<E>, peer: Identity, bodies: Vec<Body>, writes: &Writes) {
        let hello = Hello::of(&shared.identity, self.hello.channel);
        let ours = hello.identity;
        let durable = shared.identity.durable();
        if hello != self.hello {
            self.hello = hello;
            link::put_hello(&mut self.frames, &self.hello);
        }
        for body in bodies {
            let envelope = shared.stamp.envelope(&ours, durable, peer.incarnation, body);
            writes.send(envelope.seq, &envelope.body);
            link::put_envelope(&mut self.frames, &envelope);
        }
    }

    async fn write(&mut self) -> io::Result<()> {
        self.inside_frame = true;
        self.stream.write_all(&self.frames).await?;
        self.stream.flush().await?;
        self.inside_frame = false;
        self.frames.clear();
        // Returns the memory that a large frame needed.
        self.frames.shrink_to(2 * WRITE_BYTES.get());
        Ok(())
    }

    /// Sends the reason if this side refuses, and lets the other side read it before the connection closes.
    async fn send_refusal(mut self, shared: &Shared<E>, reader: &mut ReadHalf<E::Stream>, end: &End) {
        let End::Verdict(_, Verdict::Refuse(refusal)) = end else { return };
        if self.inside_frame {
            return;
        }
        let farewell = async {
            self.frames.clear();
            link::put_refusal(&mut self.frames, &refusal.to_string());
            self.write().await?;
            self.stream.shutdown().await?;
            tokio::io::copy(&mut reader.take(FAREWELL_BYTES_MAX), &mut tokio::io::sink()).await
        };
        if within(&shared.env, FAREWELL_MAX, farewell).await.is_none() {
            log::debug!(%refusal, "the refused side does not close");
        }
    }
}
