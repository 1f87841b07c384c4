apiVersion: v2
name: magnetar
description: A messaging system for the clients of Apache Pulsar, Apache Kafka and RabbitMQ, as a cluster or as a standalone
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.27.0-0"
keywords: [messaging, pulsar, kafka, amqp, rocketmq, activemq]
