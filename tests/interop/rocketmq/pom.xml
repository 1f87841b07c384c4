<?xml version="1.0" encoding="UTF-8"?>
<!-- RocketMQ's Java clients. Each profile is one class path, and its jars are copied below -Dout. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>magnetar</groupId>
  <artifactId>interop-rocketmq</artifactId>
  <version>1</version>
  <properties>
    <rocketmq>5.5.0</rocketmq>
  </properties>
  <profiles>
    <!-- The remoting client and mqadmin. -Drocketmq=4.9.8 selects the older client. -->
    <profile>
      <id>remoting</id>
      <dependencies>
        <dependency>
          <groupId>org.apache.rocketmq</groupId>
          <artifactId>rocketmq-tools</artifactId>
          <version>${rocketmq}</version>
          <!-- With Logback, the 4.9 client would write its log to standard output. -->
          <exclusions>
            <exclusion><groupId>ch.qos.logback</groupId><artifactId>*</artifactId></exclusion>
          </exclusions>
        </dependency>
      </dependencies>
    </profile>
    <!-- The SQL92 engine, which is an oracle for selectors. -->
    <profile>
      <id>filter</id>
      <dependencies>
        <dependency><groupId>org.apache.rocketmq</groupId><artifactId>rocketmq-filter</artifactId><version>${rocketmq}</version></dependency>
      </dependencies>
    </profile>
    <profile>
      <id>grpc</id>
      <dependencies>
        <dependency><groupId>org.apache.rocketmq</groupId><artifactId>rocketmq-client-java</artifactId><version>5.2.2</version></dependency>
      </dependencies>
    </profile>
    <profile>
      <id>spring</id>
      <dependencies>
        <dependency><groupId>org.apache.rocketmq</groupId><artifactId>rocketmq-spring-boot-starter</artifactId><version>2.3.6</version></dependency>
      </dependencies>
    </profile>
    <!-- Apache's name server, broker and gRPC proxy, which serve as a control. -->
    <profile>
      <id>server</id>
      <dependencies>
        <dependency><groupId>org.apache.rocketmq</groupId><artifactId>rocketmq-proxy</artifactId><version>${rocketmq}</version></dependency>
        <dependency><groupId>org.apache.rocketmq</groupId><artifactId>rocketmq-namesrv</artifactId><version>${rocketmq}</version></dependency>
      </dependencies>
    </profile>
  </profiles>
  <build>
    <directory>${out}</directory>
    <plugins>
      <plugin>
        <groupId>org.apache.maven.plugins</groupId>
        <artifactId>maven-dependency-plugin</artifactId>
        <version>3.8.1</version>
        <configuration><includeScope>runtime</includeScope></configuration>
      </plugin>
    </plugins>
  </build>
</project>
