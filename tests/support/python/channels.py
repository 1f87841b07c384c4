"""Opens connections and channels with pika, a client for AMQP 0-9-1."""

import pika


def connect(on):
    """Connects without heartbeats, because a blocking connection sends none while its test does something else."""
    return pika.BlockingConnection(pika.URLParameters(f"amqp://{on.process.told['amqp']}?heartbeat=0"))


def confirming(connection):
    """Opens a channel on which publishing waits for the broker's confirmation."""
    channel = connection.channel()
    channel.confirm_delivery()
    return channel


def is_closed(connection):
    try:
        connection.process_data_events(0.1)
    except pika.exceptions.AMQPConnectionError:
        return True
    return False
