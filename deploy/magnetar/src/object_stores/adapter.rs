//! Implements the broker's interface to an object store with a client of the `object_store` crate.
//!
//! Requests run on a runtime of their own with a low priority, so that TLS and copying do not delay publishing.

use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::{FutureExt, TryFutureExt, TryStreamExt};
use magnetar_broker_log::offload::{Attributes, Inventory, ObjectError, ObjectStore, Upload};
use magnetar_common::storage::read_into_pages;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    Attribute, Error, GetOptions, GetResultPayload, MultipartUpload, ObjectMeta, ObjectStoreExt, PutPayload,
};
use percent_encoding::{CONTROLS, utf8_percent_encode};
use tokio::runtime::{Builder, Handle, Runtime};

use super::bucket::{Bucket, Clients};
use super::directory::Directory;
use super::listing::Listing;
use super::secrets::Secrets;

/// The niceness of the threads that run the requests.
const NICENESS: i32 = 10;
const THREADS_MAX: usize = 4;
/// Maximum number of threads that wait for the files of directory stores.
const FILE_THREADS_MAX: usize = 16;

/// Number of temporary files that are looked for when an object is deleted from a directory.
const UNFINISHED_FILES_MAX: usize = 16;

/// Size up to which a write gets the configured timeout.
const SMALL_WRITE_BYTES: usize = 64 << 10;

/// The sizes of the reads that get the timeout of a large transfer. A larger range only means a whole, small object.
const LARGE_READ_BYTES: Range<u64> = 2 << 20..160 << 20;

/// Size from which a read of a file bypasses the allocator.
const PAGES_BYTES_MIN: usize = 128 << 10;

type Request<'a, T> = BoxFuture<'a, Result<T, ObjectError>>;

#[derive(Clone)]
enum Place {
    Bucket(Arc<Bucket>),
    Directory(Arc<Directory>, Clients),
}

#[derive(Clone)]
pub(super) struct Adapter {
    place: Place,
    /// The folder of all objects, with a final slash unless it is empty.
    prefix: Arc<str>,
    runtime: Handle,
}

fn runtime() -> io::Result<Handle> {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    if let Some(runtime) = RUNTIME.get() {
        return Ok(runtime.handle().clone());
    }
    let threads =
        std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2).min(THREADS_MAX));
    let mut builder = Builder::new_multi_thread();
    builder
        .worker_threads(threads)
        .max_blocking_threads(FILE_THREADS_MAX)
        .thread_name("object-store")
        .enable_all();
    // On Linux the priority applies to the calling thread only. A refusal is harmless.
    builder.on_thread_start(|| {
        _ = rustix::process::setpriority_process(None, NICENESS);
    });
    let runtime = builder.build()?;
    Ok(RUNTIME.get_or_init(|| runtime).handle().clone())
}

impl Adapter {
    pub(super) fn of_bucket(bucket: Bucket) -> io::Result<Self> {
        let prefix = bucket.cloud.prefix.as_str();
        let prefix = if prefix.is_empty() { String::new() } else { format!("{}/", Path::from(prefix)) };
        Ok(Adapter { place: Place::Bucket(Arc::new(bucket)), prefix: prefix.into(), runtime: runtime()? })
    }

    pub(super) fn of_directory(files: LocalFileSystem, directory: Arc<Directory>) -> io::Result<Self> {
        let files = Arc::new(files);
        let clients = Clients {
            quick: files.clone(),
            patient: files.clone(),
            downloading: files,
            secrets: Arc::default(),
        };
        Ok(Adapter { place: Place::Directory(directory, clients), prefix: "".into(), runtime: runtime()? })
    }

    fn directory(&self) -> Option<&std::path::Path> {
        match &self.place {
            Place::Directory(directory, _) => Some(directory.path.as_path()),
            Place::Bucket(_) => None,
        }
    }

    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}{name}", self.prefix))
    }

    fn attributes(&self, attributes: Attributes) -> object_store::Attributes {
        let kept = attributes.into_iter().filter(|_| self.directory().is_none());
        kept.map(|(key, value)| {
            (Attribute::Metadata(key.into()), utf8_percent_encode(&value, CONTROLS).to_string())
        })
        .collect()
    }

    /// Collects the name and size of each object whose name starts with `prefix`.
    fn list_into<C: Default + Extend<(String, u64)> + Send + 'static>(
        &self,
        prefix: &str,
    ) -> Request<'static, C> {
        let store = self.clone();
        let start = format!("{}{prefix}", self.prefix);
        self.run(|clients| async move {
            let (folder, rest) = start.rsplit_once('/').unwrap_or(("", &start));
            let folder = Some(Path::from(folder)).filter(|_| !folder.is_empty());
            let objects = match rest {
                "" => clients.quick.list(folder.as_ref()),
                _ => clients.quick.list_with_offset(folder.as_ref(), &Path::from(&*start)),
            };
            let is_match = |object: &ObjectMeta| object.location.as_ref().starts_with(&start);
            let mut listing = Listing::new(&start, store.directory().is_none());
            let objects =
                objects.try_take_while(move |object| ready(Ok(listing.goes_on_at(object.location.as_ref()))));
            let named =
                |object: ObjectMeta| (object.location.as_ref()[store.prefix.len()..].to_owned(), object.size);
            objects.try_filter(|object| ready(is_match(object))).map_ok(named).try_collect::<C>().await
        })
    }

    /// Runs a request on the stores' runtime. Dropping the result cancels it.
    fn run<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: impl FnOnce(Clients) -> F + Send + 'static,
    ) -> Request<'static, T> {
        let place = self.place.clone();
        let work = async move {
            let clients = match &place {
                Place::Bucket(bucket) => bucket.clients(),
                Place::Directory(directory, clients) => {
                    Arc::clone(directory).check_mounted().await?;
                    clients.clone()
                }
            };
            let secrets = Arc::clone(&clients.secrets);
            request(clients).await.map_err(|error| {
                let error = error.to_string();
                if let Place::Bucket(bucket) = &place {
                    bucket.learn_from(&error);
                }
                ObjectError::Unavailable(secrets.hidden(&error))
            })
        };
        let (task, outcome) = work.remote_handle();
        self.runtime.spawn(task);
        outcome.boxed()
    }
}

/// Turns the error for a missing object into `None`. A missing bucket stays an error where the store says so.
fn if_found<T>(outcome: Result<T, Error>) -> Result<Option<T>, Error> {
    match outcome {
        Err(error @ Error::NotFound { .. }) if !error.to_string().contains("NoSuchBucket") => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Reads a range of an object, or less if the object ends within the range.
async fn read_range(
    client: &dyn object_store::ObjectStore,
    path: &Path,
    range: Range<u64>,
) -> Result<Bytes, Error> {
    let found = client.get_opts(path, GetOptions::new().with_range(Some(range))).await?;
    let offset = found.range.start;
    let length = (found.range.end - offset) as usize;
    match found.payload {
        GetResultPayload::File(file, _) if length >= PAGES_BYTES_MIN => {
            let read = tokio::task::spawn_blocking(move || read_into_pages(&file, offset, length)).await?;
            read.map_err(|error| Error::Generic {
                store: "directory",
                source: format!("could not read {path}: {error}").into(),
            })
        }
        _ => found.bytes().await,
    }
}

impl ObjectStore for Adapter {
    fn put<'a>(&'a self, name: &'a str, content: Vec<Bytes>, attributes: Attributes) -> Request<'a, ()> {
        let path = self.path(name);
        let options = self.attributes(attributes).into();
        let payload = PutPayload::from_iter(content);
        self.run(|clients| async move {
            let client =
                if payload.content_length() > SMALL_WRITE_BYTES { clients.patient } else { clients.quick };
            client.put_opts(&path, payload, options).await.map(drop)
        })
    }

    fn begin<'a>(&'a self, name: &'a str, attributes: Attributes) -> Request<'a, Box<dyn Upload>> {
        let store = self.clone();
        let path = self.path(name);
        let options = self.attributes(attributes).into();
        self.run(|clients| async move {
            let upload = clients.patient.put_multipart_opts(&path, options).await?;
            Ok(Box::new(Parts { store, secrets: clients.secrets, upload: Some(upload) }) as Box<dyn Upload>)
        })
    }

    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> Request<'a, Bytes> {
        let path = self.path(name);
        let read = self.run(|clients| async move {
            let client = if LARGE_READ_BYTES.contains(&(range.end - range.start)) {
                clients.downloading
            } else {
                clients.quick
            };
            match if_found(read_range(&*client, &path, range.clone()).await) {
                // A range that begins beyond the end of a truncated object is an error that no retry can fix.
                Err(error) if error.to_string().to_lowercase().contains("range") => {
                    if client.head(&path).await?.size <= range.start {
                        Ok(Some(Bytes::new()))
                    } else {
                        Err(error)
                    }
                }
                read => read,
            }
        });
        read.map(|read| read?.ok_or_else(|| ObjectError::NotFound(name.to_owned()))).boxed()
    }

    fn delete<'a>(&'a self, name: &'a str) -> Request<'a, ()> {
        let path = self.path(name);
        let file = self.directory().map(|directory| directory.join(path.as_ref()));
        self.run(|clients| async move {
            // A write that was killed leaves a numbered file beside its object. Most objects have none.
            for (file, number) in file.iter().cycle().zip(1..=UNFINISHED_FILES_MAX) {
                _ = std::fs::remove_file(format!("{}#{number}", file.display()));
            }
            if_found(clients.quick.delete(&path).await).map(drop)
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Request<'a, Vec<(String, u64)>> {
        self.list_into::<Vec<(String, u64)>>(prefix)
    }

    fn inventory<'a>(&'a self, prefix: &'a str) -> Request<'a, Inventory> {
        self.list_into::<Inventory>(prefix)
    }
}

struct Parts {
    store: Adapter,
    /// The keys with which the upload began.
    secrets: Arc<Secrets>,
    /// The upload, until it is finished.
    upload: Option<Box<dyn MultipartUpload>>,
}

impl Upload for Parts {
    fn add(&mut self, part: Vec<Bytes>) -> Request<'_, ()> {
        let upload = self.upload.as_mut().expect("an upload is used only until it is finished");
        // The client of a directory starts its work in this call.
        let _runtime = self.store.runtime.enter();
        let request = upload.put_part(PutPayload::from_iter(part));
        hiding(&self.secrets, self.store.run(|_| request))
    }

    fn finish(mut self: Box<Self>) -> Request<'static, ()> {
        let secrets = Arc::clone(&self.secrets);
        let request = self.store.clone().run(|_| async move {
            self.upload.as_mut().expect("an upload is finished only once").complete().await?;
            self.upload = None;
            Ok(())
        });
        hiding(&secrets, request)
    }
}

/// Also hides keys that have been replaced since the upload began.
fn hiding(secrets: &Arc<Secrets>, request: Request<'static, ()>) -> Request<'static, ()> {
    let secrets = Arc::clone(secrets);
    request.map_err(move |error| ObjectError::Unavailable(secrets.hidden(&error.to_string()))).boxed()
}

impl Drop for Parts {
    /// Frees the parts of an abandoned upload. If that fails, only a lifecycle rule of the bucket removes them.
    fn drop(&mut self) {
        if let Some(mut upload) = self.upload.take() {
            self.store.runtime.spawn(async move { upload.abort().await });
        }
    }
}
