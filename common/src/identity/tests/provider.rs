//! Tests the fetching of key sets against a mock identity provider.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use axum::http::{StatusCode, Uri};
use futures::future::join_all;
use parking_lot::Mutex;

use super::*;

const INTERVAL: Duration = Duration::from_secs(2);
const NO_KEYS: &str = r#"{"keys":[]}"#;
const DISCOVERY: &str = "/realm/.well-known/openid-configuration";

#[derive(Default)]
struct Served {
    pages: BTreeMap<&'static str, String>,
    requests: usize,
}

struct MockProvider {
    url: String,
    served: Arc<Mutex<Served>>,
    bench: Bench,
}

impl MockProvider {
    async fn start() -> Self {
        let served = Arc::new(Mutex::new(Served::default()));
        let shared = served.clone();
        let serve = move |uri: Uri| {
            let mut served = shared.lock();
            served.requests += 1;
            std::future::ready(served.pages.get(uri.path()).cloned().ok_or(StatusCode::NOT_FOUND))
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(serve)).into_future());
        Self { url, served, bench: Bench::new() }
    }

    fn publish(&self, path: &'static str, page: impl ToString) {
        self.served.lock().pages.insert(path, page.to_string());
    }

    fn requests(&self) -> usize {
        self.served.lock().requests
    }

    fn authenticator(&self, path: &str) -> Authenticator {
        let key_set = Some(format!("{}{path}", self.url));
        self.bench.of_tokens(TokenConfig { key_set, ..TokenConfig::default() })
    }

    /// Runs `logins` until one waits for the minimum interval between fetches, then lets that interval pass.
    async fn after_interval<T>(&self, logins: impl Future<Output = T>) -> T {
        let mut logins = pin!(logins);
        let before = self.requests();
        while self.bench.clock.sleepers() == 0 {
            assert!(futures::FutureExt::now_or_never(&mut logins).is_none(), "the login did not wait");
            tokio::task::yield_now().await;
        }
        assert_eq!(self.requests(), before);
        self.bench.clock.advance(INTERVAL);
        logins.await
    }
}

fn is_retriable(outcome: Result<String, Rejected>) -> bool {
    matches!(outcome, Err(Rejected::Unavailable(_)))
}

#[tokio::test]
async fn an_outage_is_retriable_and_known_keys_outlast_it() {
    let provider = MockProvider::start().await;
    let authenticator = provider.authenticator("/keys");
    for _ in 0..5 {
        assert!(is_retriable(role(&authenticator, "token", RSA_TOKEN).await));
    }
    assert_eq!(provider.requests(), 2, "one fetch asks for the key set and for a discovery document");

    provider.publish("/keys", RSA_SET);
    provider.bench.clock.advance(INTERVAL);
    assert_eq!(role(&authenticator, "token", RSA_TOKEN).await.unwrap(), "orders");

    provider.publish("/keys", "down");
    let unknown = signed(r#"{"alg":"RS256","kid":"2"}"#, "{}", SECRET);
    assert!(is_retriable(provider.after_interval(role(&authenticator, "token", &unknown)).await));
    provider.bench.clock.advance(Duration::from_secs(3600));
    assert_eq!(role(&authenticator, "token", RSA_TOKEN).await.unwrap(), "orders");
}

#[tokio::test]
async fn a_token_with_an_unknown_secret_is_rejected_during_an_outage() {
    let provider = MockProvider::start().await;
    let outcome = role(&provider.authenticator("/keys"), "token", signed(HS256, "{}", SECRET)).await;
    assert_eq!((outcome, provider.requests()), (Err(tokens::UNKNOWN_KEY), 0));
}

#[tokio::test]
async fn a_key_that_was_published_right_after_a_fetch_is_not_refused() {
    let provider = MockProvider::start().await;
    provider.publish("/keys", NO_KEYS);
    let authenticator = provider.authenticator("/keys");
    assert_eq!(role(&authenticator, "token", RSA_TOKEN).await, Err(tokens::UNKNOWN_KEY));

    provider.publish("/keys", RSA_SET);
    let logins = join_all((0..20).map(|_| role(&authenticator, "token", RSA_TOKEN)));
    assert_eq!(provider.after_interval(logins).await, vec![Ok("orders".to_owned()); 20]);
    assert_eq!(provider.requests(), 2, "the logins share one fetch");
}

#[tokio::test]
async fn a_key_that_was_withdrawn_during_an_idle_time_is_not_accepted_once_more() {
    let provider = MockProvider::start().await;
    provider.publish("/keys", RSA_SET);
    let authenticator = provider.authenticator("/keys");
    assert!(role(&authenticator, "token", RSA_TOKEN).await.is_ok());
    provider.publish("/keys", NO_KEYS);
    provider.bench.clock.advance(Duration::from_secs(3600));
    assert_eq!(role(&authenticator, "token", RSA_TOKEN).await, Err(tokens::UNKNOWN_KEY));
}

#[tokio::test]
async fn an_issuer_is_discovered_and_only_its_tokens_are_accepted() {
    let provider = MockProvider::start().await;
    let (private, public) = key_pair(Algorithm::ES256);
    let (x, y) = public[public.len() - 64..].split_at(32);
    let [x, y] = [x, y].map(|coordinate| BASE64_URL_SAFE_NO_PAD.encode(coordinate));
    let issuer = format!("{}/realm", provider.url);
    provider.publish("/realm", "<html>");
    provider.publish(DISCOVERY, json!({"issuer": issuer, "jwks_uri": format!("{}/keys", provider.url)}));
    provider.publish("/keys", json!({"keys": [{"kty": "EC", "crv": "P-256", "x": x, "y": y}]}));
    let private = provider.bench.file("private", private);
    let token =
        |issuer: &str| keys::sign(&private, Algorithm::ES256, &json!({"sub": "ann", "iss": issuer})).unwrap();
    for path in ["/realm", "/realm/", DISCOVERY] {
        let authenticator = provider.authenticator(path);
        assert_eq!(role(&authenticator, "token", token(&issuer)).await.expect(path), "ann");
        let foreign = role(&authenticator, "token", token("another")).await;
        assert_eq!(
            foreign,
            Err(Rejected::Invalid("the token is from another issuer; see --auth-token-issuer"))
        );
    }
}

#[tokio::test]
async fn a_discovered_key_set_url_of_another_scheme_is_not_fetched() {
    let provider = MockProvider::start().await;
    let jwks_uri = provider.url.replace("http:", "ftp:");
    provider.publish(DISCOVERY, json!({"issuer": "them", "jwks_uri": jwks_uri}));
    let url = format!("{}{DISCOVERY}", provider.url);
    let client = crate::identity::provider::Provider::new(&url, provider.bench.clock.clone()).unwrap();
    let outcome = tokio::task::spawn_blocking(move || client.fetch().err()).await.unwrap();
    assert!(outcome.unwrap().to_string().contains("jwks_uri"));
}
