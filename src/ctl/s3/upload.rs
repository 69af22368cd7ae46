//! Uploads one object, buffering one part at a time. S3 exposes an object only when it is complete, so an interrupted
//! upload leaves no file. An upload never replaces an existing object, which would belong to another backup to the same
//! location.

use std::{path::Path, time::Duration};

use matrixkv_backup::{ErrorKind, NewFile, Result};
use rusty_s3::actions::CreateMultipartUpload;

use super::{
    Object,
    client::{Action, Client, Request, sign},
    failure::{CONFLICT, Failure},
    in_amazons_namespace,
};

/// The size of a part. S3 accepts a smaller size only for the last part.
const PART_BYTES: usize = 5 << 20;
/// S3's limit on the number of parts, which allows a file of 48 GiB.
const PARTS_MAX: usize = 10_000;
/// S3 may take minutes to join the parts.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of bytes at the end of a file that identify it. These bytes include the file's checksum.
const TAIL_BYTES: usize = 256;

pub(super) struct Upload {
    object: Object,
    /// The bytes that have not been uploaded yet.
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
        // Some servers require parts of equal size. Keep at least one byte, because the last part must not be empty.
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
        // An attempt whose response was lost may have created the object. The retry then finds that the name is taken,
        // or that the upload no longer exists.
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

/// Creates the object, unless it already exists.
fn create(client: &Client, action: Action<'_>, request: Request) -> Result<(), Failure> {
    match client.call(action, &Request { header: Some(("if-none-match", "*".into())), ..request.clone() }) {
        // The server does not support conditional writes.
        Err(failure) if failure.has_status(501) || failure.has_code("NotImplemented") => {
            client.call(action, &request).map(drop)
        }
        outcome => outcome.map(drop),
    }
}

impl Drop for Upload {
    /// Aborts an unfinished multipart upload, because S3 charges for its parts until then. If the request fails, only a
    /// lifecycle rule of the bucket removes the parts.
    fn drop(&mut self) {
        let Object { client, key, .. } = &self.object;
        if let Some(id) = &self.id {
            let request = Request { is_repeated: false, ..Request::empty() };
            let _ = client.call(&|bucket, signer| sign(bucket.abort_multipart_upload(signer, key, id)), &request);
        }
    }
}
