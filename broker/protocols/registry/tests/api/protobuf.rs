//! Tests the Protobuf schemas that Kafka Connect, Google's types and editions bring.

use serde_json::{Value, json};

use crate::client::Registry;

fn proto(text: &str) -> Value {
    json!({ "schemaType": "PROTOBUF", "schema": text })
}

fn decimal(scale: u8) -> String {
    format!(
        r#"syntax = "proto3"; import "confluent/type/decimal.proto";
           message Value {{
             confluent.type.Decimal price = 1 [(confluent.field_meta) = {{ params: [{{ key: "scale", value: "{scale}" }}] }}];
           }}"#
    )
}

#[test]
fn confluents_options_need_no_import_and_tell_schemas_apart() {
    let registry = Registry::start();
    let ids = [2, 3, 2].map(|scale| registry.register("prices", proto(&decimal(scale))));
    assert_eq!(ids, [Ok(1), Ok(2), Ok(1)]);
    assert_eq!(registry.register("others", proto(&decimal(3).replace("  ", " "))), Ok(2));
    assert_eq!(registry.get("schemas/ids/2").unwrap()["schema"], decimal(3));
}

#[test]
fn the_common_types_of_google_and_confluent_need_no_reference() {
    let registry = Registry::start();
    for (file, name) in [
        ("google/type/calendar_period", "google.type.CalendarPeriod"),
        ("google/type/color", "google.type.Color"),
        ("google/type/expr", "google.type.Expr"),
        ("google/type/localized_text", "google.type.LocalizedText"),
        ("google/type/month", "google.type.Month"),
        ("google/type/phone_number", "google.type.PhoneNumber"),
        ("google/type/postal_address", "google.type.PostalAddress"),
        ("google/type/quaternion", "google.type.Quaternion"),
        ("confluent/type/variant", "confluent.type.Variant"),
    ] {
        let text = format!(r#"syntax = "proto3"; import "{file}.proto"; message M {{ {name} field = 1; }}"#);
        assert!(registry.register(name, proto(&text)).is_ok(), "{name}");
    }
}

const EDITION: &str = r#"// The first token follows a comment.
edition = "2024";
package shop;
import "google/protobuf/java_features.proto";
option features.field_presence = IMPLICIT;
option features.(pb.java).utf8_validation = VERIFY;
option java_package = "com.example; {";
export message Order {
  reserved 7, 9 to 11;
  reserved old, older;
  string name = 1 [features.field_presence = EXPLICIT, default = "a,]b", deprecated = true];
  .shop.Order.State state = 2;
  repeated int32 counts = 3 [features.repeated_field_encoding = EXPANDED];
  map<string, int32> totals = 4;
  oneof payment { string card = 5; /* or */ string bank = 6; }
  local enum State { option features.enum_type = CLOSED; NEW = 1; }
  extensions 100 to max;
  MORE
}
extend Order { int32 rank = 100; }
service Orders { rpc Get(Order) returns (Order) { option deprecated = true; } }
"#;

#[test]
fn a_file_of_an_edition_is_stored_as_it_is_and_compared_by_its_wire_format() {
    let registry = Registry::start();
    let with = |more: &str| proto(&EDITION.replace("MORE", more));
    assert_eq!(registry.register("orders", with("")), Ok(1));
    assert_eq!(registry.get("schemas/ids/1").unwrap()["schema"], EDITION.replace("MORE", ""));
    assert_eq!(
        registry.register("orders", with("int32 id = 8 [features.field_presence = LEGACY_REQUIRED];")),
        Err(40901)
    );
    assert_eq!(registry.register("orders", with("int32 id = 8;")), Ok(2));
    assert_eq!(
        registry.register("orders", with("int32 id = 8 [features.field_presence = EXPLICIT];")),
        Ok(3)
    );
    assert_eq!(
        registry.register("orders", with("Order next = 12 [features.message_encoding = DELIMITED];")),
        Err(42201)
    );
    assert_eq!(registry.register("orders", proto(&EDITION.replace("2024", "2099"))), Err(42201));
}

#[test]
fn no_start_or_part_of_a_file_of_an_edition_breaks_the_registry() {
    let registry = Registry::start();
    let whole = EDITION.replace("MORE", "");
    for (at, sign) in whole.match_indices(|sign: char| "[]{};,=".contains(sign)) {
        for text in [whole[..at].to_owned() + ";", whole[..at].to_owned() + &whole[at + sign.len()..]] {
            let response = registry.broker.http(
                "POST",
                "/schema-registry/public/default/compatibility/subjects/s/versions",
                proto(&text),
            );
            assert!(!response.body.to_string().contains("see the broker's log"), "{text}");
        }
    }
}

#[test]
fn a_descriptor_finds_the_text_from_which_it_was_compiled() {
    let registry = Registry::start();
    let text = |field: &str| {
        format!(
            r#"syntax = "proto3"; option optimize_for = CODE_SIZE; option objc_class_prefix = "S";
               message Order {{ string {field} = 1; }} service Orders {{ rpc Get(Order) returns (Order); }}"#
        )
    };
    let descriptor_of = |subject: &str, text: &str| {
        let id = registry.register(subject, proto(text)).unwrap();
        proto(
            registry.get(&format!("schemas/ids/{id}?format=serialized")).unwrap()["schema"].as_str().unwrap(),
        )
    };
    let own = descriptor_of("orders", &text("name"));
    let other = descriptor_of("others", &text("title"));
    assert_eq!(
        registry.call("POST", "subjects/orders", own.clone()).map(|found| found["id"].clone()),
        Ok(json!(1))
    );
    assert_eq!(registry.register("orders", own), Ok(1));
    assert_eq!(registry.call("POST", "subjects/orders", other), Err(40403));
}
