//! Runs processes with TLS and all authentication methods, and generates the credential files for them and
//! their clients.
//!
//! All processes run in the directory of these files, so command lines can use plain file names, as the
//! manual does.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use magnetar_common::identity::keys::{self, Algorithm};
use magnetar_common::net::tls::{TlsClientConfig, TlsIdentity};
use magnetar_proto_pulsar::api::CommandConnect;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::http::{self, HttpResponse};
use crate::process::{binary, free_ports};
use crate::raw::Connection;
use crate::role::Role;
use crate::site::Site;

/// Security flags for every server role. Brokers and bookies authenticate as `member`.
pub const FLAGS: &str = "--tls-cert member.pem --tls-key member.key --tls-ca ca.pem --tls-client-ca ca.pem --auth-tls \
    --auth-token-secret secret.key --auth-passwords users --superusers superuser,member --metrics-roles metrics --proxy-roles proxy";
/// The password of the user `namespace`.
pub const PASSWORD: &str = "sesame";
/// The roles that have a token `ROLE.jwt` and a certificate `ROLE.pem` with `ROLE.key`. The additional files
/// named `forged` claim the superuser role but have an untrusted signature.
pub const ROLES: [&str; 7] = ["other", "produce", "consume", "namespace", "tenant", "metrics", "superuser"];
/// The topic on which the roles `produce` and `consume` have their permissions. The role `namespace` has both
/// permissions on its namespace, `tenant` administers its tenant, and `other` administers the tenant `rival`.
pub const TOPIC: &str = "persistent://acme/shop/orders";

/// A temporary directory of keys, certificates, tokens and passwords. Dropping it removes the directory.
pub struct Secrets {
    dir: TempDir,
    program: PathBuf,
}

impl Secrets {
    /// Generates the credentials for use with the binary that cargo built.
    pub fn new() -> Result<Self> {
        Self::for_program(binary())
    }

    pub fn for_program(program: PathBuf) -> Result<Self> {
        let secrets = Self { dir: tempfile::tempdir()?, program: program.canonicalize()? };
        let ours = secrets.authority("ca")?;
        let untrusted = secrets.authority("stranger")?;
        fs::write(secrets.path("secret.key"), [2; 32])?;
        secrets.issue("forged", "superuser", &untrusted)?;
        fs::write(secrets.path("secret.key"), [1; 32])?;
        ROLES.iter().chain(&["member"]).try_for_each(|role| secrets.issue(role, role, &ours))?;
        fs::write(secrets.path("users"), "namespace:$apr1$magnetar$utUYilla4yZV2gzGEtASn1\n")?;
        fs::write(secrets.path("password"), PASSWORD)?;
        Ok(secrets)
    }

    fn authority(&self, name: &str) -> Result<CertifiedIssuer<'static, KeyPair>> {
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        fs::write(self.path(&format!("{name}.pem")), authority.pem())?;
        Ok(authority)
    }

    /// Writes a certificate, key and token for `role`. The certificate is valid for `localhost`, but not for
    /// its IP address.
    fn issue(&self, file: &str, role: &str, authority: &CertifiedIssuer<'_, KeyPair>) -> Result<()> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::new(["localhost".into()])?;
        params.distinguished_name.push(DnType::CommonName, role);
        fs::write(self.path(&format!("{file}.pem")), params.signed_by(&key, authority)?.pem())?;
        fs::write(self.path(&format!("{file}.key")), key.serialize_pem())?;
        Ok(fs::write(self.path(&format!("{file}.jwt")), self.token(role))?)
    }

    pub fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    pub fn token(&self, role: &str) -> String {
        self.sign(&json!({ "sub": role }))
    }

    pub fn sign(&self, claims: &Value) -> String {
        keys::sign(&self.path("secret.key"), Algorithm::HS256, claims)
            .expect("the secret key can sign a token")
    }

    /// Returns a client TLS configuration with the certificate of `role`, or without a client certificate.
    pub fn tls(&self, role: Option<&str>) -> TlsClientConfig {
        let identity = |role| TlsIdentity {
            certificate: self.path(&format!("{role}.pem")),
            key: self.path(&format!("{role}.key")),
        };
        TlsClientConfig { ca: self.path("ca.pem"), identity: role.map(identity) }
    }

    /// Starts `magnetar` with the arguments in `line`, which may begin with `NAME=VALUE` environment
    /// variables.
    pub fn start(&self, line: &str) -> Result<Role> {
        let dir = self.dir.path().display().to_string();
        let words: Vec<_> = line.split_whitespace().collect();
        let (variables, words) = words.split_at(words.iter().take_while(|word| word.contains('=')).count());
        Role::spawn(&Site::local_with(&[&["-C", &dir], variables].concat()), self.program.clone(), words)
    }

    /// Starts a broker or a standalone on free ports.
    pub fn start_broker(&self, line: &str) -> Result<Role> {
        let ports =
            format!("--broker-port 0 --http-port 0 --https-port 0 --broker-tls-port {}", free_ports()?.0);
        self.start(&format!("{line} {FLAGS} {ports} --bind 127.0.0.1 --advertise localhost --quic"))
    }

    /// Returns a `magnetar` client command that trusts the test CA.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(line.split_whitespace()).current_dir(self.dir.path()).env("MAGNETAR_TLS_CA", "ca.pem");
        command
    }

    /// Runs a client command and returns its stdout. If the command fails, the error contains its stderr.
    pub fn run(&self, line: &str) -> Result<String> {
        let output = self.command(line).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Sends an HTTP request with the token of `role`, or without credentials.
    pub fn call(&self, role: Option<&str>, method: &str, url: &str, body: &str) -> Result<HttpResponse> {
        let bearer = role.map(|role| format!("Bearer {}", self.token(role)));
        let header = bearer.as_deref().map(|bearer| ("authorization", bearer));
        http::call(
            method,
            url,
            header.as_slice(),
            body,
            url.starts_with("https").then(|| self.tls(None)).as_ref(),
        )
    }

    /// Creates the tenants, namespaces and permissions described at [`TOPIC`], unless they exist.
    pub fn grant(&self, http_url: &str) -> Result<()> {
        let tenant = |admin| json!({"adminRoles": [admin], "allowedClusters": ["standalone"]});
        let mut calls = vec![
            ("PUT", "tenants/rival".to_owned(), tenant("other")),
            ("PUT", "tenants/acme".into(), tenant("tenant")),
            ("PUT", "namespaces/rival/shop".into(), json!({})),
            ("PUT", "namespaces/acme/shop".into(), json!({})),
            ("POST", "namespaces/acme/shop/permissions/namespace".into(), json!(["produce", "consume"])),
        ];
        for domain in ["persistent", "non-persistent"] {
            calls.extend(["produce", "consume"].map(|role| {
                ("POST", format!("{domain}/acme/shop/orders/permissions/{role}"), json!([role]))
            }));
        }
        for (method, path, body) in calls {
            let response = self.call(
                Some("superuser"),
                method,
                &format!("{http_url}/admin/v2/{path}"),
                &body.to_string(),
            )?;
            ensure!(matches!(response.status, 204 | 409), "{method} {path}: {response:?}");
        }
        Ok(())
    }
}

/// A secured standalone with the permissions described at [`TOPIC`].
pub struct Secured {
    pub process: Role,
    pub secrets: Secrets,
}

impl Secured {
    pub fn start() -> Result<Self> {
        Self::start_with(Secrets::new()?, "standalone --bookies 1")
    }

    pub fn start_with(secrets: Secrets, line: &str) -> Result<Self> {
        let secured = Self { process: secrets.start_broker(line)?, secrets };
        secured.secrets.grant(secured.url("https"))?;
        Ok(secured)
    }

    /// Returns the URL in the `name=` field of the ready line.
    pub fn url(&self, name: &str) -> &str {
        self.process.ready_field(name).expect("the ready line has this address")
    }

    /// Like [`url`](Self::url), but without the scheme.
    pub fn address(&self, name: &str) -> &str {
        self.url(name).rsplit('/').next().unwrap_or_default()
    }

    /// Runs `magnetar admin` with the token of `role`.
    pub fn admin(&self, role: &str, line: &str) -> Result<String> {
        self.secrets.run(&format!("admin {line} --admin-url {} --token-file {role}.jwt", self.url("https")))
    }

    /// Connects without TLS and authenticates with the token of `role`.
    pub fn connect(&self, role: &str) -> Result<Connection> {
        Connection::connect_with(self.address("broker"), login(self.secrets.token(role)))
    }
}

/// Returns a CONNECT command that authenticates with `token`.
pub fn login(token: String) -> CommandConnect {
    CommandConnect {
        auth_method_name: Some("token".into()),
        auth_data: Some(token.into()),
        ..Default::default()
    }
}
