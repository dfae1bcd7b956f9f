//! Backup, restore and recovery of any state machine and group.
