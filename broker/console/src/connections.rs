//! Renders the connections of all protocols.

use magnetar_broker_cluster::calls::Gathered;
use magnetar_broker_core::clients::ConnectionView;
use magnetar_common::text::size;
use magnetar_common::topic_name::encode;
use maud::{Markup, html};

use super::action::Action;
use super::layout::Content;
use super::parts::{field, more, table, unix_time, unreachable};
use super::visit::PageRequest;

const ROWS_MAX: usize = 200;
const COLUMNS: [&str; 9] =
    ["Address", "Protocol", "User", "Client", "Broker", "Since (UTC)", "In/s", "Out/s", "Action"];

pub(super) async fn all(visit: PageRequest) -> Content {
    let path = format!("/admin/v2/connections?{}", visit.query(&["user", "protocol"]));
    let connections: Gathered<ConnectionView> = visit.get(&path).await?;
    let rows = html! { @for connection in connections.items.iter().take(ROWS_MAX) { (row(connection)) } };
    Ok(html! {
        h1 { "Connections" }
        form.fields role="search" action="/console/connections" {
            (field(&visit, "User", "user", "all"))
            (field(&visit, "Protocol", "protocol", "all"))
            button { "Filter" }
        }
        div #fresh {
            (unreachable(&connections.unreachable))
            @if connections.items.is_empty() {
                p.empty { "No matching connections in the tenants that you administer." }
            } @else {
                (table("Connections", &COLUMNS, rows))
            }
            (more(connections.items.len(), ROWS_MAX))
        }
    })
}

fn row(connection: &ConnectionView) -> Markup {
    let address = &connection.address;
    let url = format!("/admin/v2/connections/{}", encode(&connection.id));
    let close = Action::new(format!("Close: {address}"), "DELETE", url, "The connection was closed.")
        .destructive(format!("Close the connection from {address}? Its client will probably connect again."));
    html! {
        tr {
            th scope="row" { (address) @if connection.is_encrypted { " " span.chip.muted { "TLS" } } }
            td { (connection.protocol) }
            td { bdi { (connection.user.as_deref().unwrap_or("–")) } }
            td { bdi { (connection.client) } }
            td { (connection.broker) }
            td { (unix_time(connection.connected_ms)) }
            td { (size(connection.bytes_in_per_second)) }
            td { (size(connection.bytes_out_per_second)) }
            td { (close.form("Close", html! {})) }
        }
    }
}
