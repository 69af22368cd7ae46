//! The files of backups as objects of S3. They have the names and the bytes of the files in a folder, so any tool can
//! copy a backup between the two.

mod account;
mod client;
mod failure;
mod upload;

use std::{
    collections::BTreeMap,
    fmt::Display,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, mpsc},
    thread::{self, JoinHandle},
    time::Duration,
};

use matrixkv_backup::{NewFile, Storage};
use matrixkv_env::Lock;
use rusty_s3::actions::ListObjectsV2;

use self::{
    account::Account,
    client::{Client, Request},
    failure::Failure,
    upload::Upload,
};
use super::{Entry, place::bucket_and_key};

/// The usual interval at which a [`Heartbeat`] writes its object.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The process of a heartbeat that is so old has ended. This time is longer than the retries of any request.
pub(super) const STALE_AFTER: Duration = Duration::from_secs(180);

/// The kind of the error for a file that S3 has dropped, and takes if it is written again from its start.
pub(crate) const MUST_WRITE_AGAIN: ErrorKind = ErrorKind::ResourceBusy;

/// The XML of an answer, with Amazon's namespace on its `root` element. `rusty_s3` demands that one, while Google has
/// its own and other servers have none.
fn in_amazons_namespace(body: &[u8], root: &str) -> String {
    let xml = String::from_utf8_lossy(body);
    let tag = xml.split_once(&format!("<{root}")).and_then(|(before, rest)| Some((before, rest.split_once('>')?)));
    let Some((before, (attributes, after))) = tag else { return xml.into_owned() };
    let end = if attributes.ends_with('/') { "/>" } else { ">" };
    format!(r#"{before}<{root} xmlns="http://s3.amazonaws.com/doc/2006-03-01/"{end}{after}"#)
}

/// All buckets. The variables are read when the first is used, so a backup in a folder needs none.
#[derive(Default)]
pub(super) struct S3 {
    clients: Mutex<BTreeMap<String, Arc<Client>>>,
}

/// An object, or the folder of those whose keys begin with its key and a slash.
struct Object {
    client: Arc<Client>,
    key: String,
    path: PathBuf,
}

impl Object {
    fn error(&self, action: &str, why: &dyn Display) -> io::Error {
        io::Error::other(format!("cannot {action} {}: {why}", self.path.display()))
    }

    fn read(&self, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let action = self.client.bucket.get_object(self.client.signer(), &self.key);
        match self.client.call(&action, &Request::for_range(offset, bytes)) {
            Ok(answer) if answer.status() == 206 => Ok(answer.into_body().into()),
            // A server may answer a range with the whole object.
            Ok(answer) => Ok(answer.body().iter().skip(offset as usize).take(bytes).copied().collect()),
            // The object ends before the range.
            Err(failure) if failure.has_status(416) => Ok(Vec::new()),
            Err(failure) if failure.has_status(404) => {
                Err(io::Error::new(ErrorKind::NotFound, self.error("read", &failure)))
            }
            Err(failure) => Err(self.error("read", &failure)),
        }
    }

    fn write_empty(&self, is_repeated: bool) -> Result<(), Failure> {
        let action = self.client.bucket.put_object(self.client.signer(), &self.key);
        self.client.call(&action, &Request { is_repeated, ..Request::empty() }).map(drop)
    }
}

impl S3 {
    fn object(&self, path: &Path) -> io::Result<Object> {
        let (bucket, key) = bucket_and_key(path).map_err(|why| io::Error::new(ErrorKind::InvalidFilename, why))?;
        let mut clients = self.clients.lock().expect("no holder panics");
        if !clients.contains_key(bucket) {
            let client = Account::from_variables().and_then(|account| Client::new(account, bucket));
            clients.insert(bucket.into(), Arc::new(client.map_err(io::Error::other)?));
        }
        Ok(Object { client: clients[bucket].clone(), key: key.into(), path: path.into() })
    }

    /// The objects and folders in `folder`, ascending.
    pub fn entries(&self, folder: &Path) -> io::Result<Vec<Entry>> {
        let folder = self.object(folder)?;
        let Object { client, key, .. } = &folder;
        let prefix = if key.is_empty() { String::new() } else { format!("{key}/") };
        let name_of = |key: &str| key.strip_prefix(&prefix).unwrap_or_default().trim_end_matches('/').to_owned();
        let mut entries = Vec::new();
        let mut token: Option<String> = None;
        loop {
            let mut action = client.bucket.list_objects_v2(client.signer());
            action.with_prefix(prefix.as_str());
            action.with_delimiter("/");
            if let Some(token) = token.clone() {
                action.with_continuation_token(token);
            }
            let answer = client.call(&action, &Request::empty()).map_err(|failure| {
                let kind =
                    if failure.has_code("AccessDenied") { ErrorKind::PermissionDenied } else { ErrorKind::Other };
                io::Error::new(kind, folder.error("list", &failure))
            })?;
            let page = ListObjectsV2::parse_response(&in_amazons_namespace(answer.body(), "ListBucketResult"));
            let page = page.map_err(|_| folder.error("list", &"the answer is not a listing of S3"))?;
            for object in page.contents {
                let seconds = object.last_modified.and_then(|time| u64::try_from(time.as_second()).ok());
                let modified = Duration::from_secs(seconds.unwrap_or_default());
                let bytes = object.size.unwrap_or_default();
                entries.push(Entry { name: name_of(&object.key), is_folder: false, bytes, modified });
            }
            for inner in page.common_prefixes {
                entries.push(Entry {
                    name: name_of(&inner.prefix),
                    is_folder: true,
                    bytes: 0,
                    modified: Duration::ZERO,
                });
            }
            // A page may be short or empty, and still have a successor.
            match page.next_continuation_token {
                None => break,
                next if next == token => return Err(folder.error("list", &"the listing does not advance")),
                next => token = next,
            }
        }
        // Consoles make an object with the name of the folder itself.
        entries.retain(|entry| !entry.name.is_empty());
        entries.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(entries)
    }

    /// Writes an empty object at `path`, now and until the result is dropped.
    pub fn keep_fresh(&self, path: &Path, interval: Duration) -> io::Result<Heartbeat> {
        let object = self.object(path)?;
        object.write_empty(true).map_err(|failure| object.error("write", &failure))?;
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(interval).is_err() {
                let _ = object.write_empty(false);
            }
        });
        Ok(Heartbeat { stop, thread: Some(thread) })
    }
}

/// See [`S3::keep_fresh`].
pub(super) struct Heartbeat {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Heartbeat {
    /// It waits for a write that is under way, which would bring the object back after its removal.
    fn drop(&mut self) {
        let _ = self.stop.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// S3 has no locks. Of two backups into one place, the second to finish a file fails instead, see [`upload`].
struct NoLock;

impl Lock for NoLock {}

impl Storage for S3 {
    fn is_remote(&self, _folder: &Path) -> bool {
        true
    }

    fn names(&self, folder: &Path) -> io::Result<Vec<String>> {
        Ok(self.entries(folder)?.into_iter().map(|entry| entry.name).collect())
    }

    fn read_piece(&self, path: &Path, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        self.object(path)?.read(offset, bytes)
    }

    fn lock_folder(&self, _lock: &Path, _is_own: &dyn Fn(&str) -> bool) -> io::Result<Box<dyn Lock>> {
        Ok(Box::new(NoLock))
    }

    fn begin_file(&self, _unfinished: &Path, expected: &Path) -> io::Result<Box<dyn NewFile>> {
        Ok(Box::new(Upload::new(self.object(expected)?)))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let object = self.object(path)?;
        let action = object.client.bucket.delete_object(object.client.signer(), &object.key);
        match object.client.call(&action, &Request::empty()) {
            Err(failure) if !failure.has_status(404) => Err(object.error("remove", &failure)),
            _ => Ok(()),
        }
    }
}
