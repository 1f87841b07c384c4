//! Parses a value of `--object-store`. An error never repeats the value, which may hold a misplaced secret.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use percent_encoding::percent_decode_str;

const OPTIONS: &str = "credentials, endpoint, region, account, ca, timeout, virtual-hosted, encryption, checksums, replaces and offload";

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) name: String,
    pub(super) place: Place,
    pub(super) accepts_offloading: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Place {
    Directory(PathBuf),
    Cloud(Cloud),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Provider {
    S3,
    Google,
    Azure,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Cloud {
    pub(super) provider: Provider,
    pub(super) bucket: String,
    /// The folder of all objects, without a slash at either end.
    pub(super) prefix: String,
    pub(super) credentials: Credentials,
    pub(super) endpoint: Option<String>,
    pub(super) region: Option<String>,
    /// Azure's storage account.
    pub(super) account: Option<String>,
    /// A PEM file with CA certificates that are trusted besides the system's.
    pub(super) ca: Option<PathBuf>,
    /// Timeout of a request that carries little data.
    pub(super) timeout: Duration,
    /// Whether the bucket is part of the host name, and not of the path.
    pub(super) is_virtual_hosted: bool,
    pub(super) encryption: Option<Encryption>,
    /// Whether each upload has a checksum from the start, and not only once the bucket has asked for one.
    pub(super) sends_checksums: bool,
    /// The bucket and prefix of which this one is a replica, and by which the topics' records refer to it.
    pub(super) replaces: Option<String>,
}

/// The encryption that S3 is asked to apply to new objects.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Encryption {
    /// S3 manages the keys.
    S3,
    /// The key management service does, with the given key or the account's default one.
    Kms(Option<String>),
}

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Credentials {
    File(PathBuf),
    /// The keys are in the provider's usual environment variables.
    Environment,
    /// The cloud platform issues them. This may ask the instance's metadata address.
    Platform,
}

impl Location {
    pub(super) fn parse(text: &str) -> Result<Location> {
        let is_name = |name: &str| {
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
        };
        let (name, rest) =
            text.trim().split_once('=').filter(|(name, _)| is_name(name)).unwrap_or(("default", text.trim()));
        let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut options = Vec::new();
        for option in query.split('&').filter(|option| !option.is_empty()) {
            let (key, value) = option.split_once('=').context("an option must have the form name=value")?;
            options.push((
                key,
                percent_decode_str(value).decode_utf8().context("an option is not UTF-8")?.into_owned(),
            ));
        }
        let mut take =
            |name: &str| options.extract_if(.., |(key, _)| *key == name).last().map(|(_, value)| value);
        let accepts_offloading =
            take("offload").map_or(Ok(true), |on| on.parse()).context("offload must be true or false")?;
        let place = match address.split_once("://").unwrap_or(("file", address)) {
            ("file", "") => bail!("the directory is missing"),
            ("file", path) if path.starts_with('~') => bail!("write the directory's full path instead of ~"),
            ("file", path) => Place::Directory(path.into()),
            ("s3", path) => Place::Cloud(Cloud::new(Provider::S3, path, take)?),
            ("gs", path) => Place::Cloud(Cloud::new(Provider::Google, path, take)?),
            ("az", path) => Place::Cloud(Cloud::new(Provider::Azure, path, take)?),
            _ => bail!("a store is a directory, or begins with s3://, gs:// or az://"),
        };
        ensure!(
            options.is_empty(),
            "it has an unknown option; a bucket has {OPTIONS}, and a directory has only the last"
        );
        Ok(Location { name: name.to_owned(), place, accepts_offloading })
    }
}

impl Cloud {
    fn new(provider: Provider, path: &str, mut option: impl FnMut(&str) -> Option<String>) -> Result<Cloud> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        ensure!(
            !bucket.is_empty() && path.chars().all(is_plain),
            "the bucket and its prefix may have only letters, digits and -_./; keys belong in credentials=file:PATH"
        );
        let credentials = match option("credentials").as_deref() {
            Some("env") => Credentials::Environment,
            Some("platform") => Credentials::Platform,
            other => Credentials::File(
                other
                    .and_then(|value| value.strip_prefix("file:"))
                    .context("name the source of its credentials with credentials=file:PATH, credentials=env or credentials=platform")?
                    .into(),
            ),
        };
        let endpoint = option("endpoint").map(|url| url.trim_end_matches('/').to_owned());
        let is_url = |url: &String| {
            (url.starts_with("http://") || url.starts_with("https://"))
                && !url.contains(['@', '?', '#'])
                && url.parse::<ureq::http::Uri>().is_ok()
        };
        ensure!(
            endpoint.iter().all(is_url),
            "the endpoint must be an http:// or https:// URL without a user or a password"
        );
        let timeout = option("timeout")
            .map_or(Some(TIMEOUT_DEFAULT), |text| magnetar_tools::units::any_duration(&text));
        let timeout =
            timeout.filter(|time| !time.is_zero()).context("timeout must be a time such as 30s or 2m")?;
        let mut flag = |name: &str| {
            option(name)
                .map_or(Ok(false), |on| on.parse())
                .with_context(|| format!("{name} must be true or false"))
        };
        let is_virtual_hosted = flag("virtual-hosted")?;
        let sends_checksums = flag("checksums")?;
        let encryption = match option("encryption").as_deref() {
            None => None,
            Some("s3") => Some(Encryption::S3),
            Some("kms") => Some(Encryption::Kms(None)),
            Some(other) => {
                let key = other.strip_prefix("kms:").context("encryption must be s3, kms or kms:KEY-ID")?;
                Some(Encryption::Kms(Some(key.to_owned())))
            }
        };
        ensure!(
            provider == Provider::S3 || !(is_virtual_hosted || sends_checksums || encryption.is_some()),
            "only S3 has the options virtual-hosted, checksums and encryption"
        );
        let replaces = option("replaces").map(|path| path.trim_matches('/').to_owned());
        ensure!(
            replaces.iter().all(|path| !path.is_empty() && path.chars().all(is_plain)),
            "replaces must name a bucket and its prefix, as BUCKET/PREFIX"
        );
        Ok(Cloud {
            timeout,
            is_virtual_hosted,
            encryption,
            sends_checksums,
            replaces,
            provider,
            bucket: bucket.to_owned(),
            prefix: prefix.trim_matches('/').to_owned(),
            credentials,
            endpoint,
            region: option("region"),
            account: option("account"),
            ca: option("ca").map(PathBuf::from),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_a_directory_or_a_bucket_with_options() {
        let place = Place::Directory("/mnt/a=b".into());
        assert_eq!(
            Location::parse("/mnt/a=b").unwrap(),
            Location { name: "default".into(), place, accepts_offloading: true }
        );
        let parsed =
            Location::parse("cold=s3://b/x/y/?credentials=file:/k%26&endpoint=http://h:1/&offload=false")
                .unwrap();
        let Location { name, place: Place::Cloud(cloud), accepts_offloading: false } = parsed else {
            panic!("{parsed:?}")
        };
        assert_eq!((&*name, &*cloud.bucket, &*cloud.prefix), ("cold", "b", "x/y"));
        assert_eq!(
            (cloud.credentials, cloud.endpoint),
            (Credentials::File("/k&".into()), Some("http://h:1".into()))
        );
    }

    #[test]
    fn credentials_need_an_explicit_source_and_a_misplaced_secret_is_not_repeated() {
        for text in [
            "s3://b",
            "s3://key:SECRET@b?credentials=env",
            "s3://b?credentials=SECRET",
            "s3://b?credentials=env&SECRET",
            "s3://b?credentials=env&SECRET=SECRET",
            "s3://b?credentials=env&endpoint=http://key:SECRET@h",
            "s3://b?credentials=env&encryption=SECRET",
            "s3://b?credentials=env&timeout=SECRET",
            "SECRET://b",
        ] {
            assert!(!format!("{:#}", Location::parse(text).expect_err(text)).contains("SECRET"), "{text}");
        }
    }
}
