<?xml version="1.0" encoding="UTF-8"?>
<!-- Apache Pulsar's standalone and pulsar-perf. `bench pulsar` sets the version, and copies the jars below cargo's target directory. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>magnetar</groupId>
  <artifactId>bench-pulsar</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.pulsar</groupId>
      <artifactId>pulsar-broker</artifactId>
      <version>${pulsar}</version>
      <exclusions>
        <exclusion><groupId>org.apache.distributedlog</groupId><artifactId>*</artifactId></exclusion>
        <exclusion><groupId>org.apache.bookkeeper</groupId><artifactId>stream-storage-server</artifactId></exclusion>
        <exclusion><groupId>org.apache.bookkeeper</groupId><artifactId>stream-storage-java-client</artifactId></exclusion>
        <exclusion><groupId>io.kubernetes</groupId><artifactId>*</artifactId></exclusion>
      </exclusions>
    </dependency>
  </dependencies>
  <profiles>
    <!-- pulsar-perf of 4.0 is not published; that of this version drives every server. -->
    <profile>
      <id>newest</id>
      <activation><property><name>pulsar</name><value>5.0.1</value></property></activation>
      <dependencies>
        <dependency>
          <groupId>org.apache.pulsar</groupId>
          <artifactId>pulsar-testclient</artifactId>
          <version>${pulsar}</version>
          <exclusions>
            <exclusion><groupId>org.apache.distributedlog</groupId><artifactId>*</artifactId></exclusion>
            <exclusion><groupId>org.apache.bookkeeper</groupId><artifactId>stream-storage-server</artifactId></exclusion>
            <exclusion><groupId>org.apache.bookkeeper</groupId><artifactId>stream-storage-java-client</artifactId></exclusion>
            <exclusion><groupId>io.kubernetes</groupId><artifactId>*</artifactId></exclusion>
          </exclusions>
        </dependency>
        <!-- Maven would pick an older one than jackson-databind needs. -->
        <dependency>
          <groupId>com.fasterxml.jackson.core</groupId>
          <artifactId>jackson-annotations</artifactId>
          <version>2.21</version>
        </dependency>
      </dependencies>
    </profile>
  </profiles>
  <build>
    <directory>${out}</directory>
  </build>
</project>
