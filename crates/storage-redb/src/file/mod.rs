//! File access beneath redb and the value log: directories, page checksums, and waiting for disk space.

pub(crate) mod checksums;
pub(crate) mod device;
pub(crate) mod disk;
pub(crate) mod rename;
