//! Ordinary days that once ended the system: limits that are reached, disks that are full, an etcd that is slow, away or put
//! back, weeks of running. Real processes; each file is a kind of day.

mod connections;
mod descriptors;
mod embedded_metadata;
mod etcd_limits;
mod full_disks;
mod idle_topics;
mod lost_disks;
mod outside;
mod released;
mod restored_etcd;
mod settings;
mod signals;
mod soak;
mod surrounded;
