//! An in-memory file system that simulates power loss by tracking what has been synced.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use netsy_objects::fs_ops::{DirEntry, FsOps, NewFile, ReadFile, Stat};
use parking_lot::Mutex;

#[derive(Debug, Clone)]
struct Inode {
    /// `None` for a directory.
    bytes: Option<Vec<u8>>,
    synced: Option<Vec<u8>>,
    modified_ns: i64,
    pending: bool,
}

/// A directory entry added (or, if `None`, removed) since the directory's last sync.
type Change = (String, Option<u64>);

#[derive(Debug, Clone, Default)]
struct Directory {
    durable: BTreeMap<String, u64>,
    changes: Vec<Change>,
}

impl Directory {
    fn now(&self) -> BTreeMap<String, u64> {
        let mut names = self.durable.clone();
        apply(&mut names, &self.changes);
        names
    }
}

fn apply(names: &mut BTreeMap<String, u64>, changes: &[Change]) {
    for (name, inode) in changes {
        match inode {
            Some(inode) => names.insert(name.clone(), *inode),
            None => names.remove(name),
        };
    }
}

#[derive(Debug, Clone, Default)]
struct Disk {
    inodes: BTreeMap<u64, Inode>,
    directories: BTreeMap<u64, Directory>,
    last_inode: u64,
    unsynced_max: usize,
}

type Hook = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Power {
    off: bool,
    operations: u64,
    /// The operation before which the hook runs and the power fails.
    cut: Option<(u64, Hook)>,
}

#[derive(Clone)]
pub struct SimFs {
    disk: Arc<Mutex<Disk>>,
    power: Arc<Mutex<Power>>,
    /// Whether this handle's operations count toward the cut.
    counts: bool,
    /// Delay before each file read and write.
    pause: Duration,
}

impl std::fmt::Debug for SimFs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimFs")
    }
}

const ROOT: u64 = 1;

fn error(kind: io::ErrorKind) -> io::Error {
    kind.into()
}

impl SimFs {
    pub fn new() -> SimFs {
        let mut disk = Disk { last_inode: ROOT, ..Disk::default() };
        disk.directories.insert(ROOT, Directory::default());
        disk.inodes.insert(ROOT, Inode { bytes: None, synced: None, modified_ns: 0, pending: false });
        SimFs { disk: Arc::new(Mutex::new(disk)), power: Arc::default(), counts: true, pause: Duration::ZERO }
    }

    /// Delays each file read and write by `pause`.
    pub fn slow(self, pause: Duration) -> SimFs {
        SimFs { pause, ..self }
    }

    /// Another handle on the same disk. Its operations are not counted, and it still works during the cut's hook.
    pub fn bystander(&self) -> SimFs {
        SimFs { counts: false, ..self.clone() }
    }

    pub fn operations(&self) -> u64 {
        self.power.lock().operations
    }

    /// The most unsynced bytes that any one file ever had.
    pub fn unsynced_max(&self) -> usize {
        self.disk.lock().unsynced_max
    }

    /// Before this operation, counted from 0, runs `hook` and cuts the power, so that all later operations fail.
    pub fn cut_before(&self, operation: u64, hook: impl FnOnce() + Send + 'static) {
        self.power.lock().cut = Some((operation, Box::new(hook)));
    }

    /// The disk after a reboot. A random part of the unsynced state survives: a prefix of each directory's changes, and
    /// all, none or a prefix of each file's bytes.
    pub fn after_power_cut(&self, seed: u64) -> SimFs {
        let mut random = netsy_fuzz::Random::new(seed);
        let mut chance = move |n: u64| random.below(n);
        let mut disk = self.disk.lock().clone();
        for directory in disk.directories.values_mut() {
            let kept = chance(directory.changes.len() as u64 + 1) as usize;
            apply(&mut directory.durable, &directory.changes[..kept]);
            directory.changes.clear();
        }
        for inode in disk.inodes.values_mut().filter(|i| i.bytes.is_some() && i.bytes != i.synced) {
            let written = inode.bytes.clone().unwrap_or_default();
            inode.bytes = Some(match chance(3) {
                0 => inode.synced.clone().unwrap_or_default(),
                1 => written,
                _ => written[..chance(written.len() as u64 + 1) as usize].to_vec(),
            });
            inode.synced = inode.bytes.clone();
        }
        SimFs { disk: Arc::new(Mutex::new(disk)), power: Arc::default(), counts: true, pause: self.pause }
    }

    fn step(&self) -> io::Result<()> {
        if !self.counts {
            return Ok(());
        }
        let mut power = self.power.lock();
        if power.off {
            return Err(io::Error::other("the power is off"));
        }
        let at = power.operations;
        power.operations += 1;
        if power.cut.as_ref().is_some_and(|(n, _)| *n == at) {
            let hook = power.cut.take();
            power.off = true;
            drop(power);
            if let Some((_, hook)) = hook {
                hook();
            }
            return Err(io::Error::other("the power is off"));
        }
        Ok(())
    }
}

impl Disk {
    fn directory(&self, path: &Path) -> io::Result<u64> {
        let inode = self.find(path)?;
        if self.directories.contains_key(&inode) { Ok(inode) } else { Err(error(io::ErrorKind::NotADirectory)) }
    }

    fn find(&self, path: &Path) -> io::Result<u64> {
        let mut at = ROOT;
        for part in path.components().skip(1) {
            let directory = self.directories.get(&at).ok_or_else(|| error(io::ErrorKind::NotADirectory))?;
            let name = part.as_os_str().to_string_lossy().into_owned();
            at = *directory.now().get(&name).ok_or_else(|| error(io::ErrorKind::NotFound))?;
        }
        Ok(at)
    }

    fn stat(&self, inode: u64) -> Stat {
        let node = &self.inodes[&inode];
        Stat {
            inode,
            modified_ns: node.modified_ns,
            size: node.bytes.as_ref().map_or(0, |b| b.len() as u64),
            is_file: node.bytes.is_some(),
            is_dir: node.bytes.is_none(),
            is_pending: node.pending,
        }
    }

    fn change(&mut self, path: &Path, inode: Option<u64>) -> io::Result<()> {
        let directory = self.directory(path.parent().unwrap())?;
        self.directories.get_mut(&directory).unwrap().changes.push((name(path), inode));
        Ok(())
    }

    fn add(&mut self, path: &Path, node: Inode) -> io::Result<u64> {
        if self.find(path).is_ok() {
            return Err(error(io::ErrorKind::AlreadyExists));
        }
        let inode = self.last_inode + 1;
        self.change(path, Some(inode))?;
        self.last_inode = inode;
        if node.bytes.is_none() {
            self.directories.insert(inode, Directory::default());
        }
        self.inodes.insert(inode, node);
        Ok(inode)
    }
}

fn name(path: &Path) -> String {
    path.file_name().unwrap().to_string_lossy().into_owned()
}

impl FsOps for SimFs {
    fn create_new(&self, path: &Path) -> io::Result<Box<dyn NewFile>> {
        self.step()?;
        let mut disk = self.disk.lock();
        // The provider creates its temporary directory on the real disk, so create it here on demand.
        let mut above: Vec<PathBuf> = path.ancestors().skip(1).map(Path::to_path_buf).collect();
        above.reverse();
        let is_temporary = path.to_string_lossy().contains("/.netsy/");
        for dir in above.iter().skip(1) {
            if is_temporary && disk.find(dir).is_err() {
                disk.add(dir, Inode { bytes: None, synced: None, modified_ns: 0, pending: false })?;
            }
        }
        let inode = disk.add(path, Inode { bytes: Some(Vec::new()), synced: None, modified_ns: 0, pending: true })?;
        Ok(Box::new(SimFile { fs: self.clone(), inode }))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadFile>> {
        let inode = self.disk.lock().find(path)?;
        Ok(Box::new(SimFile { fs: self.clone(), inode }))
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        let disk = self.disk.lock();
        Ok(disk.stat(disk.find(path)?))
    }

    fn publish(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.step()?;
        let mut disk = self.disk.lock();
        let inode = disk.find(from)?;
        match disk.find(to) {
            Ok(_) => return Err(error(io::ErrorKind::AlreadyExists)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(e),
        }
        disk.change(to, Some(inode))?;
        disk.change(from, None)
    }

    fn replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.step()?;
        let mut disk = self.disk.lock();
        let inode = disk.find(from)?;
        disk.change(to, Some(inode))?;
        disk.change(from, None)
    }

    fn mark_durable(&self, path: &Path) -> io::Result<()> {
        self.step()?;
        let mut disk = self.disk.lock();
        let inode = disk.find(path)?;
        disk.inodes.get_mut(&inode).unwrap().pending = false;
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.step()?;
        let mut disk = self.disk.lock();
        disk.find(path)?;
        disk.change(path, None)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.step()?;
        if path.parent().is_none() {
            return Err(error(io::ErrorKind::AlreadyExists));
        }
        self.disk.lock().add(path, Inode { bytes: None, synced: None, modified_ns: 0, pending: false }).map(drop)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.step()?;
        let mut disk = self.disk.lock();
        let directory = disk.directory(path)?;
        if !disk.directories[&directory].now().is_empty() {
            return Err(error(io::ErrorKind::DirectoryNotEmpty));
        }
        disk.change(path, None)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<u64> {
        self.step()?;
        let mut disk = self.disk.lock();
        let inode = disk.directory(path)?;
        let directory = disk.directories.get_mut(&inode).unwrap();
        directory.durable = directory.now();
        directory.changes.clear();
        Ok(inode)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let disk = self.disk.lock();
        let directory = &disk.directories[&disk.directory(path)?];
        Ok(directory
            .now()
            .into_iter()
            .map(|(name, inode)| DirEntry { name, is_dir: disk.directories.contains_key(&inode) })
            .collect())
    }
}

struct SimFile {
    fs: SimFs,
    inode: u64,
}

impl NewFile for SimFile {
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        std::thread::sleep(self.fs.pause);
        self.fs.step()?;
        let mut disk = self.fs.disk.lock();
        let node = disk.inodes.get_mut(&self.inode).unwrap();
        let written = node.bytes.get_or_insert_default();
        written.extend_from_slice(bytes);
        let unsynced = written.len() - node.synced.as_ref().map_or(0, Vec::len);
        disk.unsynced_max = disk.unsynced_max.max(unsynced);
        Ok(())
    }

    fn set_modified(&mut self, ns: i64) -> io::Result<()> {
        self.fs.step()?;
        self.fs.disk.lock().inodes.get_mut(&self.inode).unwrap().modified_ns = ns;
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.fs.step()?;
        let mut disk = self.fs.disk.lock();
        let node = disk.inodes.get_mut(&self.inode).unwrap();
        node.synced = node.bytes.clone();
        Ok(())
    }

    fn stat(&self) -> io::Result<Stat> {
        Ok(self.fs.disk.lock().stat(self.inode))
    }
}

impl ReadFile for SimFile {
    fn stat(&self) -> io::Result<Stat> {
        Ok(self.fs.disk.lock().stat(self.inode))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        std::thread::sleep(self.fs.pause);
        let disk = self.fs.disk.lock();
        let bytes = disk.inodes[&self.inode].bytes.clone().ok_or_else(|| error(io::ErrorKind::IsADirectory))?;
        let rest = bytes.get(offset as usize..).unwrap_or_default();
        let n = rest.len().min(buffer.len());
        buffer[..n].copy_from_slice(&rest[..n]);
        Ok(n)
    }
}
