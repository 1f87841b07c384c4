//! Builds the client of one store, with the credentials that its location names.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use magnetar_broker_log::offload::{Store, StoreInfo};
use object_store::aws::{AmazonS3Builder, Checksum};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::{Certificate, ClientOptions, ObjectStore, RetryConfig};
use tokio_rustls::rustls::crypto::ring;

use super::adapter::Adapter;
use super::bucket::Bucket;
use super::directory::{self, Directory};
use super::location::{Cloud, Credentials, Encryption, Location, Place, Provider};
use super::secrets::Secrets;

/// The client retries only briefly, so that an outage shows in the metrics. Its callers retry for longer.
const RETRIES_MAX: usize = 3;
const RETRY_TIME: Duration = Duration::from_secs(10);

/// Builds a store. If it is a directory, it is added to `directories`.
pub(super) fn connect(location: Location, directories: &mut Vec<Arc<Directory>>) -> Result<Store> {
    let Location { name, place, accepts_offloading } = location;
    let info = StoreInfo { name, accepts_offloading, ..StoreInfo::default() };
    let cloud = match place {
        Place::Cloud(cloud) => cloud,
        Place::Directory(path) => {
            directory::create_closed(&path).with_context(|| format!("cannot create {}", path.display()))?;
            let files = LocalFileSystem::new_with_prefix(&path)?.with_fsync(true);
            let info = StoreInfo { driver: "directory", bucket: info.name.clone(), ..info };
            let directory = Arc::new(Directory::new(info.name.clone(), path));
            directories.push(Arc::clone(&directory));
            return Ok(Store::new(info, Arc::new(Adapter::of_directory(files, directory)?)));
        }
    };
    // The call fails only if an earlier store has installed the provider.
    _ = ring::default_provider().install_default();
    let own_bucket = format!("{}/{}", cloud.bucket, cloud.prefix).trim_end_matches('/').to_owned();
    let info = StoreInfo {
        driver: match cloud.provider {
            Provider::S3 if cloud.endpoint.is_some() => "S3",
            Provider::S3 => "aws-s3",
            Provider::Google => "google-cloud-storage",
            Provider::Azure => "azureblob",
        },
        bucket: cloud.replaces.clone().unwrap_or(own_bucket),
        region: cloud.region.clone().unwrap_or_default(),
        endpoint: cloud.endpoint.clone().unwrap_or_default(),
        ..info
    };
    Ok(Store::new(info, Arc::new(Adapter::of_bucket(Bucket::connect(cloud)?)?)))
}

/// Builds a client with the given timeouts. Its keys are added to `secrets`.
pub(super) fn client(
    cloud: &Cloud,
    timeouts: ClientOptions,
    sends_checksums: bool,
    secrets: &mut Secrets,
) -> Result<Arc<dyn ObjectStore>> {
    let retry = RetryConfig { max_retries: RETRIES_MAX, retry_timeout: RETRY_TIME, ..RetryConfig::default() };
    let is_plaintext = cloud.endpoint.as_ref().is_some_and(|url| url.starts_with("http://"));
    let mut options = timeouts.with_allow_http(is_plaintext);
    if let Some(ca) = &cloud.ca {
        let certificates = Certificate::from_pem_bundle(read(ca)?.as_bytes())?;
        options = certificates.into_iter().fold(options, ClientOptions::with_root_certificate);
    }
    // A builder without keys would ask the instance's metadata address, so `None` must mean that the operator wants that.
    let mut key = |variable: &str| {
        let key = match &cloud.credentials {
            Credentials::Platform => return Ok(None),
            Credentials::Environment => {
                std::env::var(variable).with_context(|| format!("{variable} is not set"))?
            }
            Credentials::File(path) if cloud.provider != Provider::S3 => read(path)?.trim().to_owned(),
            Credentials::File(path) => profile_value(&read(path)?, variable).with_context(|| {
                format!("{} has no line `{} = …`", path.display(), variable.to_lowercase())
            })?,
        };
        secrets.add(&key);
        anyhow::Ok(Some(key))
    };
    let bucket = &cloud.bucket;
    let endpoint = cloud.endpoint.clone();
    Ok(match cloud.provider {
        Provider::S3 => {
            let mut builder = match key("AWS_ACCESS_KEY_ID")?.zip(key("AWS_SECRET_ACCESS_KEY")?) {
                Some((id, secret)) => {
                    AmazonS3Builder::new().with_access_key_id(id).with_secret_access_key(secret)
                }
                None => AmazonS3Builder::from_env(),
            };
            builder = key("AWS_SESSION_TOKEN")
                .ok()
                .flatten()
                .into_iter()
                .fold(builder, AmazonS3Builder::with_token);
            builder = builder.with_virtual_hosted_style_request(cloud.is_virtual_hosted);
            if let Some(url) = endpoint {
                let url = if cloud.is_virtual_hosted {
                    url.replacen("://", &format!("://{bucket}."), 1)
                } else {
                    url
                };
                builder = builder.with_endpoint(url);
            }
            let algorithm = "aws_server_side_encryption".parse()?;
            builder = match &cloud.encryption {
                None => builder,
                Some(Encryption::S3) => builder.with_config(algorithm, "AES256"),
                Some(Encryption::Kms(None)) => builder.with_config(algorithm, "aws:kms"),
                Some(Encryption::Kms(Some(key))) => builder.with_sse_kms_encryption(key),
            };
            if sends_checksums {
                builder = builder.with_checksum_algorithm(Checksum::SHA256);
            }
            builder = cloud.region.iter().fold(builder, AmazonS3Builder::with_region);
            // The objects have checksums of their own, and hashing them for the signature would double the CPU time.
            let builder = builder.with_unsigned_payload(true).with_disable_bulk_delete(true);
            Arc::new(builder.with_bucket_name(bucket).with_client_options(options).with_retry(retry).build()?)
        }
        Provider::Google => {
            let mut builder = match key("GOOGLE_SERVICE_ACCOUNT_KEY")? {
                Some(key) => GoogleCloudStorageBuilder::new().with_service_account_key(key),
                None => GoogleCloudStorageBuilder::from_env(),
            };
            builder = endpoint.iter().fold(builder, |builder, url| builder.with_base_url(url));
            Arc::new(builder.with_bucket_name(bucket).with_client_options(options).with_retry(retry).build()?)
        }
        Provider::Azure => {
            let mut builder = match key("AZURE_STORAGE_ACCOUNT_KEY")? {
                Some(key) => MicrosoftAzureBuilder::new().with_access_key(key),
                None => MicrosoftAzureBuilder::from_env(),
            };
            builder = endpoint.into_iter().fold(builder, MicrosoftAzureBuilder::with_endpoint);
            let builder =
                builder.with_account(cloud.account.as_ref().context("add the option account=NAME")?);
            Arc::new(
                builder.with_container_name(bucket).with_client_options(options).with_retry(retry).build()?,
            )
        }
    })
}

fn read(path: &Path) -> Result<String> {
    magnetar_tools::text_file::read(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns a value from an AWS credentials file, or from a file of environment variables. In a file with several
/// profiles, only the default one counts.
fn profile_value(text: &str, name: &str) -> Option<String> {
    let lines = Vec::from_iter(text.split(['\r', '\n']).map(str::trim));
    let has_several = lines.iter().filter(|line| line.starts_with('[')).count() > 1;
    let profile =
        lines.iter().skip_while(|line| has_several && **line != "[default]").skip(has_several.into());
    let pairs = profile
        .take_while(|line| !has_several || !line.starts_with('['))
        .filter_map(|line| line.split_once('='));
    let mut named =
        pairs.filter(|(key, _)| key.trim_start_matches("export ").trim().eq_ignore_ascii_case(name));
    named
        .next()
        .map(|(_, value)| value.trim().trim_matches(['"', '\'']).to_owned())
        .filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_from_the_files_that_people_have() {
        let read = |text| profile_value(text, "AWS_ACCESS_KEY_ID");
        for text in [
            "[magnetar]\r\naws_access_key_id = a=b \r\n",
            "# aws_access_key_id = old\nexport AWS_ACCESS_KEY_ID=\"a=b\"",
            "[other]\naws_access_key_id=x\n[default]\naws_access_key_id=a=b\n",
        ] {
            assert_eq!(read(text).as_deref(), Some("a=b"), "{text}");
        }
        assert_eq!(read("[default]\nregion=x\n[other]\naws_access_key_id=x\n"), None);
    }
}
