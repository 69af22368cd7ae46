//! The files of backups as objects of S3. They have the names and the bytes of the files in a folder, so any tool can
//! copy a backup between the two.

mod account;
mod client;
mod endpoint;
mod failure;
mod upload;
mod variables;
mod web_identity;

use std::{
    collections::BTreeMap,
    fmt::Display,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use matrixkv_backup::{DirEntry, Error, ErrorKind, ListPage, NewFile, Result, Storage};
use matrixkv_base::mutex::lock;
use rusty_s3::actions::ListObjectsV2;

use self::{
    account::Account,
    client::{Client, Request, sign},
    failure::Failure,
    upload::Upload,
};
use crate::place::bucket_and_key;

/// Returns the XML of a response with Amazon's namespace on its `root` element. `rusty_s3` requires that one, while Google has
/// its own and other servers have none.
fn in_amazons_namespace(body: &[u8], root: &str) -> String {
    let xml = String::from_utf8_lossy(body);
    let tag = xml.split_once(&format!("<{root}")).and_then(|(before, rest)| Some((before, rest.split_once('>')?)));
    let Some((before, (attributes, after))) = tag else { return xml.into_owned() };
    let end = if attributes.ends_with('/') { "/>" } else { ">" };
    format!(r#"{before}<{root} xmlns="http://s3.amazonaws.com/doc/2006-03-01/"{end}{after}"#)
}

/// All buckets. The variables are read when the first bucket is used, so a backup in a directory needs none.
#[derive(Default)]
pub(super) struct S3 {
    clients: Mutex<BTreeMap<String, Arc<Client>>>,
}

/// An object, or the directory of the objects whose keys begin with its key and a slash.
struct Object {
    client: Arc<Client>,
    key: String,
    path: PathBuf,
}

impl Object {
    fn error(&self, kind: ErrorKind, action: &str, reason: impl Display) -> Error {
        Error::new(kind, format_args!("cannot {action} {}: {reason}", self.path.display()))
    }

    fn failed(&self, action: &str, failure: &Failure) -> Error {
        self.error(failure.kind(), action, failure)
    }

    fn read(&self, offset: u64, bytes: usize) -> Result<Vec<u8>> {
        let request = Request::for_range(offset, bytes);
        match self.client.call(&|bucket, signer| sign(bucket.get_object(signer, &self.key)), &request) {
            Ok(response) if response.status() == 206 => Ok(response.into_body().into()),
            // A server may respond to a range with the whole object.
            Ok(response) => Ok(response.body().iter().skip(offset as usize).take(bytes).copied().collect()),
            // The object ends before the range.
            Err(failure) if failure.has_status(416) => Ok(Vec::new()),
            Err(failure) if failure.has_status(404) => Err(self.error(ErrorKind::NotFound, "read", failure)),
            Err(failure) => Err(self.failed("read", &failure)),
        }
    }
}

impl S3 {
    fn object(&self, path: &Path) -> Result<Object> {
        // A listing may show a name that no request can address.
        let (bucket, key) = bucket_and_key(path).map_err(|error| Error::new(ErrorKind::AccessDenied, error))?;
        let mut clients = lock(&self.clients);
        if !clients.contains_key(bucket) {
            clients.insert(bucket.into(), Arc::new(Client::new(Account::from_variables()?, bucket)?));
        }
        Ok(Object { client: clients[bucket].clone(), key: key.into(), path: path.into() })
    }
}

impl Storage for S3 {
    fn list_page(&self, dir: &Path, cursor: Option<&str>) -> Result<ListPage> {
        let dir = self.object(dir)?;
        let prefix = if dir.key.is_empty() { String::new() } else { format!("{}/", dir.key) };
        let response = dir.client.call(
            &|bucket, signer| {
                let mut action = bucket.list_objects_v2(signer);
                action.with_prefix(prefix.clone());
                action.with_delimiter("/");
                if let Some(cursor) = cursor {
                    action.with_continuation_token(cursor.to_owned());
                }
                sign(action)
            },
            &Request::empty(),
        );
        let response = response.map_err(|failure| dir.failed("list", &failure))?;
        let page = ListObjectsV2::parse_response(&in_amazons_namespace(response.body(), "ListBucketResult"));
        let page = page.map_err(|_| dir.error(ErrorKind::Storage, "list", "the answer is not a listing of S3"))?;
        if cursor.is_some() && page.next_continuation_token.as_deref() == cursor {
            return Err(dir.error(ErrorKind::Storage, "list", "the listing does not advance"));
        }
        let name_of = |key: &str| key.strip_prefix(&prefix).unwrap_or_default().trim_end_matches('/').to_owned();
        let files = page.contents.iter().map(|object| {
            let seconds = object.last_modified.and_then(|time| u64::try_from(time.as_second()).ok());
            let modified = Duration::from_secs(seconds.unwrap_or_default());
            DirEntry {
                name: name_of(&object.key),
                bytes: object.size.unwrap_or_default(),
                modified,
                ..DirEntry::default()
            }
        });
        let dirs = page.common_prefixes.iter();
        let dirs = dirs.map(|inner| DirEntry { name: name_of(&inner.prefix), is_dir: true, ..DirEntry::default() });
        // Consoles make an object with the name of the directory itself.
        let entries = files.chain(dirs).filter(|entry| !entry.name.is_empty()).collect();
        Ok(ListPage { entries, next: page.next_continuation_token })
    }

    fn read(&self, path: &Path, offset: u64, bytes: usize) -> Result<Vec<u8>> {
        self.object(path)?.read(offset, bytes)
    }

    /// S3 has no locks. Of two backups into one place, the second to finish a file fails instead, see [`upload`].
    fn create(&self, _unfinished: &Path, expected: &Path) -> Result<Box<dyn NewFile>> {
        Ok(Box::new(Upload::new(self.object(expected)?)))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        let object = self.object(path)?;
        match object.client.call(&|bucket, signer| sign(bucket.delete_object(signer, &object.key)), &Request::empty()) {
            Err(failure) if !failure.has_status(404) => Err(object.failed("remove", &failure)),
            _ => Ok(()),
        }
    }

    fn touch(&self, path: &Path) -> Result<()> {
        let object = self.object(path)?;
        let written =
            object.client.call(&|bucket, signer| sign(bucket.put_object(signer, &object.key)), &Request::empty());
        written.map(drop).map_err(|failure| object.failed("write", &failure))
    }
}
