//! Tests every route of the broker's REST API with every role. A unit test in the broker fails if a route has
//! no row in `routes.txt`.

use anyhow::Result;
use magnetar_tests::secured::Secured;

use super::cells;

fn filled(route: &str, domain: &str) -> String {
    let parts = route.split('/').map(|part| match part {
        "{domain}" => domain,
        "{tenant}" => "acme",
        "{namespace}" => "shop",
        "{topic}" if route.contains("/segment/") => "orders%2F0000-ffff-0",
        "{topic}" => "orders",
        "{bundle}" => "0x00000000_0x40000000",
        "{policy}" => "retention",
        _ if part.starts_with('{') => "1",
        _ => part,
    });
    parts.collect::<Vec<_>>().join("/")
}

#[test]
fn every_route_serves_the_roles_of_its_row_and_no_other() -> Result<()> {
    let broker = Secured::start()?;
    let mut calls = Vec::new();
    let mut wrong = Vec::new();
    for row in include_str!("routes.txt").lines().filter(|line| !line.starts_with('#')) {
        let [roles, methods, route] = row.split_whitespace().collect::<Vec<_>>()[..] else { panic!("{row}") };
        for domain in ["persistent", "non-persistent"] {
            let methods = methods.split(',').chain(methods.contains("GET").then_some("HEAD"));
            calls.extend(
                methods.map(|method| (route.ends_with("/shutdown"), filled(route, domain), method, roles)),
            );
        }
    }
    // Sorting puts the shutdown route last.
    calls.sort_unstable();
    calls.dedup();
    for (_, path, method, roles) in &calls {
        for (role, is_allowed) in cells(roles) {
            let status =
                broker.secrets.call(role, method, &format!("{}{path}", broker.url("http")), "")?.status;
            let denial = (!is_allowed).then_some(if role.is_some() { 403 } else { 401 });
            if Some(status).filter(|status| matches!(status, 401 | 403)) != denial {
                wrong.push(format!("{method} {path} as {role:?}: {status}"));
            }
            if is_allowed && *method == "DELETE" {
                broker.secrets.grant(broker.url("http"))?;
            }
        }
    }
    assert!(wrong.is_empty() && !calls.is_empty(), "{wrong:#?}");
    println!("{} calls, each with every role", calls.len());
    Ok(())
}

#[test]
fn unknown_routes_and_percent_encoded_names_do_not_bypass_authorization() -> Result<()> {
    let broker = Secured::start()?;
    for (role, method, path, status) in [
        (None, "GET", "nothing", 401),
        (Some("other"), "GET", "nothing", 404),
        (Some("tenant"), "PATCH", "persistent/acme/shop/orders/stats", 403),
        (Some("other"), "GET", "namespaces/%61cme/shop", 403),
        (Some("other"), "GET", "namespaces/rival%2F..%2Facme", 412),
        (Some("other"), "GET", "namespaces/rival/..%2Facme%2Fshop", 412),
    ] {
        let response =
            broker.secrets.call(role, method, &format!("{}/admin/v2/{path}", broker.url("http")), "")?;
        assert_eq!(response.status, status, "{method} {path}: {response:?}");
    }
    Ok(())
}
