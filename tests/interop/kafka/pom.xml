<?xml version="1.0" encoding="UTF-8"?>
<!-- Kafka's Java client and its tools; with -Dartifact=kafka_2.13 its server. The jars are copied below -Dout. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>magnetar</groupId>
  <artifactId>interop-kafka</artifactId>
  <version>1</version>
  <properties>
    <kafka>4.4.0</kafka>
    <artifact>kafka-tools</artifact>
  </properties>
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId>
      <artifactId>${artifact}</artifactId>
      <version>${kafka}</version>
      <!-- The web server of Kafka Connect. -->
      <exclusions>
        <exclusion><groupId>org.apache.kafka</groupId><artifactId>connect-runtime</artifactId></exclusion>
      </exclusions>
    </dependency>
  </dependencies>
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
