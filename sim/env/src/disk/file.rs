//! An open file on a simulated disk.

use std::{fmt, io, path::PathBuf, sync::MutexGuard};

use matrixkv::env::File;

use super::{SimDisk, content::Content, machine::Operation, names::Inode};

/// An open file. It belongs to the process that opened it, and all operations fail once that process is dead.
pub struct SimFile {
    pub(super) disk: SimDisk,
    pub(super) path: PathBuf,
    pub(super) file: Inode,
}

impl SimFile {
    fn content(&self) -> MutexGuard<'_, Content> {
        self.file.lock().expect("no holder panics")
    }

    fn operate(&self, operation: Operation, work: impl FnOnce(&mut Content)) -> io::Result<()> {
        self.disk.admitted()?.operate(operation, &self.path, |_| work(&mut self.content()))
    }
}

impl File for SimFile {
    fn len(&self) -> io::Result<u64> {
        drop(self.disk.admitted()?);
        Ok(self.content().len() as u64)
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        drop(self.disk.admitted()?);
        Ok(self.content().occupied())
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.disk.admitted()?.read(&self.path, offset, out.len() as u64)?;
        let read = self.content().read(offset as usize, out);
        read.ok_or_else(|| io::Error::new(io::ErrorKind::UnexpectedEof, "the file ends before"))
    }

    fn read_cached_at(&self, offset: u64, out: &mut [u8]) -> io::Result<bool> {
        let is_cold = self.disk.admitted()?.is_cold(&self.path, offset, out.len() as u64);
        if is_cold { Ok(false) } else { self.read_at(offset, out).map(|()| true) }
    }

    fn read_ahead(&self, offset: u64, bytes: u64) {
        if let Ok(mut machine) = self.disk.admitted() {
            machine.read_ahead(&self.path, offset, bytes);
        }
    }

    fn discard(&self, offset: u64, bytes: u64) -> io::Result<()> {
        if !self.disk.admitted()?.has_holes {
            return Ok(());
        }
        self.operate(Operation::Discard, |content| content.discard(offset as usize, bytes as usize))
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let more = self.content().space_for(offset as usize, bytes.len());
        self.disk.admitted()?.require_space(more)?;
        let operation = Operation::Write { offset, bytes: bytes.len() as u64 };
        self.operate(operation, |content| content.write(offset as usize, bytes))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.operate(Operation::SetLen { len }, |content| content.set_len(len as usize))
    }

    fn sync(&self) -> io::Result<()> {
        super::coroutine::pause();
        let mut machine = self.disk.admitted()?;
        let synced = machine.operate(Operation::Sync, &self.path, |_| self.content().sync());
        if synced.is_err() && !machine.crashed {
            self.content().fail_to_sync();
        }
        synced
    }
}

impl fmt::Debug for SimFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimFile({})", self.path.display())
    }
}
