use std::os::unix::fs::PermissionsExt;

use super::*;

fn created(path: &Path, servers: &[&str]) -> Result<Vec<Folder>> {
    let servers = servers.iter().map(|names| Holder::server(names)).collect::<Result<_>>()?;
    Directory::open_or_create(path, Environment::system())?.set_up(servers, LIFETIME)
}

fn is_valid_for(folder: &Folder, host: &str) -> bool {
    folder.is_valid_for(&host.parse().unwrap()).unwrap()
}

#[test]
fn creating_again_keeps_what_exists_and_adds_what_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(created(dir.path(), &["a", "b"]).unwrap().len(), 3);
    let key = fs::read(dir.path().join("a/tls.key")).unwrap();
    assert!(created(dir.path(), &["a", "b"]).unwrap().is_empty());
    fs::remove_dir_all(dir.path().join("b")).unwrap();
    assert_eq!(created(dir.path(), &["a", "b", "c"]).unwrap().len(), 2);
    assert_eq!(fs::read(dir.path().join("a/tls.key")).unwrap(), key);
    for file in ["secrets.key", "ca.crt", "admin-password"] {
        let of = |server: &str| fs::read(dir.path().join(server).join(file)).unwrap();
        assert_eq!(of("a"), of("c"));
    }
}

#[test]
fn repeating_a_command_completes_the_folders_that_an_interrupted_one_has_left() {
    let dir = tempfile::tempdir().unwrap();
    created(dir.path(), &["a", "b"]).unwrap();
    let certificate = dir.path().join("a/tls.crt");
    let earlier = fs::read(&certificate).unwrap();
    created(dir.path(), &["a,extra"]).unwrap();
    fs::write(&certificate, earlier).unwrap();
    fs::remove_file(dir.path().join("b/clients.pem")).unwrap();
    let written = created(dir.path(), &["a,extra", "b"]).unwrap();
    assert!(is_valid_for(&written[0], "extra") && written[1].clients().exists());
}

#[test]
fn the_command_line_turns_to_another_server_when_its_own_is_revoked() {
    let dir = tempfile::tempdir().unwrap();
    created(dir.path(), &["a", "b"]).unwrap();
    Directory::open(dir.path(), Environment::system()).unwrap().revoke("a").unwrap();
    assert_eq!(Folder::of_tool(dir.path()).unwrap().host().unwrap().as_str(), "b");
}

#[test]
fn a_certificate_has_the_given_names_and_loopback_and_keeps_them_when_one_is_added() {
    let dir = tempfile::tempdir().unwrap();
    created(dir.path(), &["Host-1.,10.0.0.1,[fd00::1],*.pods.example"]).unwrap();
    let folder = created(dir.path(), &["host-1,later"]).unwrap().remove(0);
    for host in
        ["host-1", "10.0.0.1", "fd00::1", "b-7.pods.example", "later", "localhost", "127.0.0.1", "::1"]
    {
        assert!(is_valid_for(&folder, host), "{host}");
    }
    assert!(!is_valid_for(&folder, "host-2"));
    assert_eq!(Folder::of_tool(dir.path()).unwrap().host().unwrap().as_str(), "host-1");
}

#[test]
fn only_the_owner_can_read_the_files_and_a_client_gets_no_shared_secret() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("new");
    created(&path, &["a"]).unwrap();
    let mut directory = Directory::open(&path, Environment::system()).unwrap();
    let client = directory.add(vec![Holder::client("ann").unwrap()], LIFETIME).unwrap().remove(0);
    assert!(!client.secrets_key().exists() && !client.admin_password().exists());
    assert!(Folder::of_server(client.path()).unwrap_err().to_string().contains("a client's folder"));
    for folder in fs::read_dir(&path).unwrap() {
        let folder = folder.unwrap().path();
        let files = fs::read_dir(&folder).unwrap().map(|file| file.unwrap().path());
        for path in files.chain([folder.clone()]) {
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "{}", path.display());
        }
    }
}

#[test]
fn no_second_authority_is_created_beside_existing_folders() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("mount-point")).unwrap();
    created(dir.path(), &["a"]).unwrap();
    fs::remove_dir_all(dir.path().join(AUTHORITY_FOLDER)).unwrap();
    assert!(created(dir.path(), &["b"]).unwrap_err().to_string().contains("put that folder back"));
}

#[test]
fn a_revoked_administrator_is_not_brought_back_by_a_repeated_creation() {
    let dir = tempfile::tempdir().unwrap();
    created(dir.path(), &["a"]).unwrap();
    Directory::open(dir.path(), Environment::system()).unwrap().revoke("admin").unwrap();
    assert!(created(dir.path(), &["a"]).unwrap().is_empty());
    assert!(!dir.path().join("admin").exists());
}

#[test]
fn a_revoked_name_does_not_keep_the_others_from_being_renewed() {
    let dir = tempfile::tempdir().unwrap();
    created(dir.path(), &["a", "b"]).unwrap();
    let mut directory = Directory::open(dir.path(), Environment::system()).unwrap();
    directory.revoke("a").unwrap();
    let renewed = directory.renew(&["a".into(), "b".into()], LIFETIME).unwrap();
    assert_eq!(Vec::from_iter(renewed.iter().map(Folder::path)), [dir.path().join("b")]);
    assert!(directory.renew(&["misspelt".into()], LIFETIME).is_err());
}

#[test]
fn unusable_names_are_rejected() {
    for names in ["", "..", "a/b", "a:1", "*.a.b", "a,*.b", "admin", "authority", "0.0.0.0", "a,,b"] {
        assert!(Holder::server(names).is_err(), "{names}");
    }
    for role in ["", "..", "a/b", "a,b", "authority", SERVER_ROLE] {
        assert!(Holder::client(role).is_err(), "{role}");
    }
}

#[test]
fn a_self_managed_server_adds_names_and_renews_an_old_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let start = |host: &str| self_managed(dir.path(), vec![host.to_owned()], Environment::system()).unwrap();
    let certificate = |folder: &Folder| fs::read(folder.identity().certificate).unwrap();
    let first = certificate(&start("localhost"));
    assert_eq!(certificate(&start("localhost")), first);
    assert!(is_valid_for(&start("mq.example"), "mq.example"));
    let open = || Directory::open(dir.path(), Environment::system()).unwrap();
    open().renew(&[], LIFETIME / 4).unwrap();
    start("localhost");
    let soon = now(&Environment::system()) + LIFETIME / 2;
    assert!(open().certificates().iter().all(|issued| issued.expires() > soon));
}
