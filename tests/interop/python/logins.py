"""`logins.py URL TOPIC LOGIN...`: see tests/system/access/clients.rs."""

import os
import subprocess
import sys
import threading
from pathlib import Path

import pulsar

url, topic, *logins = sys.argv[1:]
asked = threading.Semaphore(0)


def new_token():
    asked.release()
    return subprocess.check_output(["sh", "new-token"], text=True).strip()


def authentication(login):
    if login == "renewed":
        return pulsar.AuthenticationToken(new_token)
    if login == "password":
        return pulsar.AuthenticationBasic("namespace", Path(login).read_text())
    if login.endswith(".pem"):
        return pulsar.AuthenticationTLS(login, login.replace(".pem", ".key"))
    return pulsar.AuthenticationToken(Path(login).read_text())


def exchange(client, login):
    consumer, producer = client.subscribe(topic, login), client.create_producer(topic)
    if login == "renewed":
        while asked.acquire(blocking=False):
            pass
        assert all(asked.acquire(timeout=60) for _ in range(3))
    producer.send(login.encode())
    assert consumer.receive(60_000).data() == login.encode()


clients = []
for login in logins:
    quiet = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
    clients.append(
        pulsar.Client(url, authentication(login), tls_trust_certs_file_path="ca.pem", tls_validate_hostname=True, logger=quiet)
    )
    try:
        exchange(clients[-1], login)
        outcome = "ok"
    except pulsar.PulsarException as error:
        outcome = repr(error)
    os.write(1, f"{login}: {outcome}\n".encode())
# A client that asks for a token while the interpreter ends would crash it.
os._exit(0)
