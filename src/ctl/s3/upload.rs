//! Writes one object, with one part of it in memory. S3 shows an object only when it is whole, so an interrupted upload
//! leaves no file. It never replaces an object, since that would be the file of another backup into the same place.

use std::{path::Path, time::Duration};

use matrixkv_backup::{ErrorKind, NewFile, Result};
use rusty_s3::actions::CreateMultipartUpload;

use super::{
    Object,
    client::{Action, Client, Request, sign},
    failure::{CONFLICT, Failure},
    in_amazons_namespace,
};

/// Bytes of a part. S3 takes no shorter one before the last.
const PART_BYTES: usize = 5 << 20;
/// S3's limit, which lets a file have 48 GB.
const PARTS_MAX: usize = 10_000;
/// S3 may take minutes to join the parts.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(300);
/// Bytes at the end of a file by which it is recognised. They have its checksum.
const TAIL_BYTES: usize = 256;

pub(super) struct Upload {
    object: Object,
    /// The bytes that no part has yet.
    buffer: Vec<u8>,
    /// The id of the multipart upload, from its first part until it is complete.
    id: Option<String>,
    /// The `ETag` of each part.
    tags: Vec<String>,
}

impl Upload {
    pub fn new(object: Object) -> Upload {
        Upload { object, buffer: Vec::new(), id: None, tags: Vec::new() }
    }

    fn send_part(&mut self, part: Vec<u8>) -> Result<()> {
        let object @ Object { client, key, .. } = &self.object;
        let invalid = |reason| object.error(ErrorKind::Storage, "write", reason);
        if self.tags.len() == PARTS_MAX {
            return Err(invalid("the shard is too large for an object"));
        }
        if self.id.is_none() {
            let response =
                client.call(&|bucket, signer| sign(bucket.create_multipart_upload(signer, key)), &Request::empty());
            let response = response.map_err(|failure| object.failed("write", &failure))?;
            let xml = in_amazons_namespace(response.body(), "InitiateMultipartUploadResult");
            let created =
                CreateMultipartUpload::parse_response(&xml).map_err(|_| invalid("the answer names no upload"))?;
            self.id = Some(created.upload_id().into());
        }
        let id = self.id.as_deref().expect("set just now");
        let number = self.tags.len() as u16 + 1;
        let request = Request::with_body(part.into());
        let response = client.call(&|bucket, signer| sign(bucket.upload_part(signer, key, number, id)), &request);
        let response = response.map_err(|failure| object.failed("write", &failure))?;
        let tag = response.headers().get("etag").and_then(|tag| tag.to_str().ok());
        self.tags.push(tag.ok_or_else(|| invalid("the answer for a part has no ETag"))?.into());
        Ok(())
    }
}

impl NewFile for Upload {
    fn append(&mut self, bytes: &[u8]) -> Result<()> {
        self.buffer.extend_from_slice(bytes);
        // Some servers demand parts of one size. The last part must not be empty.
        while self.buffer.len() > PART_BYTES {
            let rest = self.buffer.split_off(PART_BYTES);
            let part = std::mem::replace(&mut self.buffer, rest);
            self.send_part(part)?;
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>, path: &Path) -> Result<()> {
        assert!(path == self.object.path, "an object cannot get another name");
        let last = std::mem::take(&mut self.buffer);
        let tail = last[last.len().saturating_sub(TAIL_BYTES)..].to_vec();
        let tail_offset = (self.tags.len() * PART_BYTES + last.len() - tail.len()) as u64;
        let created = if let Some(id) = self.id.clone() {
            self.send_part(last)?;
            let Object { client, key, .. } = &self.object;
            let tags = || self.tags.iter().map(String::as_str);
            let body = client.bucket.complete_multipart_upload(None, key, &id, tags()).body();
            let body = body.map_err(|error| self.object.error(ErrorKind::Storage, "write", error))?;
            let request = Request { timeout: COMPLETE_TIMEOUT, ..Request::with_body(body.into()) };
            create(client, &|bucket, signer| sign(bucket.complete_multipart_upload(signer, key, &id, tags())), request)
        } else {
            let Object { client, key, .. } = &self.object;
            create(client, &|bucket, signer| sign(bucket.put_object(signer, key)), Request::with_body(last.into()))
        };
        let Err(failure) = created else {
            self.id = None;
            return Ok(());
        };
        // A try whose answer was lost may have made the object. A retry then finds the name taken, or the upload gone.
        let may_exist = failure.has_status(412) || failure.has_status(404);
        if may_exist && self.object.read(tail_offset, tail.len() + 1).is_ok_and(|found| found == tail) {
            Ok(())
        } else if failure.has_status(412) {
            Err(self.object.error(ErrorKind::Refused, "write", "another backup into the same place has written it"))
        } else if failure.has_code(CONFLICT) {
            Err(self.object.error(ErrorKind::UploadDropped, "write", failure))
        } else {
            Err(self.object.failed("write", &failure))
        }
    }
}

/// Makes the object, unless it exists.
fn create(client: &Client, action: Action<'_>, request: Request) -> Result<(), Failure> {
    match client.call(action, &Request { header: Some(("if-none-match", "*".into())), ..request.clone() }) {
        // This server has no conditional writes.
        Err(failure) if failure.has_status(501) || failure.has_code("NotImplemented") => {
            client.call(action, &request).map(drop)
        }
        outcome => outcome.map(drop),
    }
}

impl Drop for Upload {
    /// S3 charges for the parts of an upload until it is aborted. After a failure only a rule of the bucket removes
    /// them.
    fn drop(&mut self) {
        let Object { client, key, .. } = &self.object;
        if let Some(id) = &self.id {
            let request = Request { is_repeated: false, ..Request::empty() };
            let _ = client.call(&|bucket, signer| sign(bucket.abort_multipart_upload(signer, key, id)), &request);
        }
    }
}
