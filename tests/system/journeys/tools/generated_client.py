"""Creates, lists and reads back a tenant, a namespace, a topic and a subscription with the client that test_openapi.py has generated."""

import importlib
import sys

from generated import Client, models

client = Client(sys.argv[1], headers={"X-Requested-With": "client"}, raise_on_unexpected_status=True)


def call(operation, *path, **arguments):
    response = importlib.import_module(f"generated.api.{operation}").sync_detailed(*path, client=client, **arguments)
    assert response.status_code < 300, (operation, response.content)
    return response.parsed


tenant = models.TenantInfo(admin_roles=["owner"], allowed_clusters=["standalone"])
call("tenants.put_admin_v2_tenants_tenant", "shop", body=tenant)
assert "shop" in call("tenants.get_admin_v2_tenants")
assert call("tenants.get_admin_v2_tenants_tenant", "shop") == tenant

call("namespaces.put_admin_v2_namespaces_tenant_namespace", "shop", "eu", body=models.Policies(bundles=models.Bundles(num_bundles=2)))
assert call("namespaces.get_admin_v2_namespaces_tenant", "shop") == ["shop/eu"]
assert call("namespaces.get_admin_v2_namespaces_tenant_namespace", "shop", "eu").bundles.num_bundles == 2

TOPIC = "admin_v2_persistent_tenant_namespace_topic"
orders = ("shop", "eu", "orders")
call(f"topics.put_{TOPIC}", *orders)
assert call("topics.get_admin_v2_persistent_tenant_namespace", "shop", "eu") == ["persistent://shop/eu/orders"]

call(f"subscriptions.put_{TOPIC}_subscription_subscription", *orders, "billing", body="earliest")
assert call(f"subscriptions.get_{TOPIC}_subscriptions", *orders) == ["billing"]
messages = models.NewMessages([models.NewMessage(payload="hello")])
(result,) = call("publishing.post_topics_persistent_tenant_namespace_topic", *orders, body=messages).message_publish_results
assert result.error_code == 0, result
stats = call(f"topics.get_{TOPIC}_stats", *orders)
assert (stats.msg_in_counter, stats.subscriptions["billing"].msg_backlog) == (1, 1), stats

missing = importlib.import_module("generated.api.tenants.get_admin_v2_tenants_tenant").sync("none", client=client)
assert "does not exist" in missing.reason, missing
