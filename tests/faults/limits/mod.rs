//! Tests routine operational problems with real processes: exhausted limits, full disks, a slow, unavailable
//! or restored etcd, and long uptimes. Each file covers one kind of problem.

mod connections;
mod custom_standalone;
mod descriptors;
mod embedded_metadata;
mod etcd_limits;
mod full_disks;
mod idle_topics;
mod lost_disks;
mod outside;
mod restored_etcd;
mod settings;
mod signals;
mod soak;
