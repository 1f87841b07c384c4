<?xml version="1.0" encoding="UTF-8"?>
<!-- Names the jars of side_by_side.py: RabbitMQ's load generator, and RocketMQ's servers with their client. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>magnetar</groupId>
  <artifactId>bench-queues</artifactId>
  <version>1</version>
  <build>
    <directory>${out}</directory>
  </build>
  <profiles>
    <profile>
      <id>amqp</id>
      <dependencies>
        <dependency><groupId>com.rabbitmq</groupId><artifactId>perf-test</artifactId><version>2.22.1</version></dependency>
      </dependencies>
    </profile>
    <profile>
      <id>rocketmq</id>
      <dependencies>
        <dependency><groupId>org.apache.rocketmq</groupId><artifactId>rocketmq-broker</artifactId><version>5.5.0</version></dependency>
        <dependency><groupId>org.apache.rocketmq</groupId><artifactId>rocketmq-namesrv</artifactId><version>5.5.0</version></dependency>
      </dependencies>
    </profile>
  </profiles>
</project>
