package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
	"github.com/apache/pulsar-client-go/pulsar/log"
)

// `interop logins URL TOPIC LOGIN...`: see tests/system/access/clients.rs.
func logins(url, topic string, all []string) {
	time.AfterFunc(6*patience, func() { fail("a login does not end") })
	for _, login := range all {
		asked := make(chan bool, 100)
		client := must(pulsar.NewClient(pulsar.ClientOptions{
			URL:                   url,
			Authentication:        authentication(login, asked),
			TLSTrustCertsFilePath: "ca.pem",
			TLSValidateHostname:   true,
			OperationTimeout:      patience / 3,
			Logger:                log.DefaultNopLogger(),
		}))
		fmt.Printf("%s: %s\n", login, exchangeAs(client, topic, login, asked))
		client.Close()
	}
}

func exchangeAs(client pulsar.Client, topic, login string, asked chan bool) string {
	consumer, err := client.Subscribe(pulsar.ConsumerOptions{Topic: topic, SubscriptionName: login})
	if err != nil {
		return err.Error()
	}
	producer := must(client.CreateProducer(pulsar.ProducerOptions{Topic: topic}))
	if login == "renewed" {
		for range len(asked) + 3 {
			<-asked
		}
	}
	must(producer.Send(context.Background(), &pulsar.ProducerMessage{Payload: []byte(login)}))
	if string(must(consumer.Receive(context.Background())).Payload()) != login {
		return "another message"
	}
	return "ok"
}

func authentication(login string, asked chan bool) pulsar.Authentication {
	switch {
	case login == "renewed":
		return pulsar.NewAuthenticationTokenFromSupplier(func() (string, error) {
			asked <- true
			token, err := exec.Command("sh", "new-token").Output()
			return strings.TrimSpace(string(token)), err
		})
	case login == "password":
		return must(pulsar.NewAuthenticationBasic("namespace", string(must(os.ReadFile(login)))))
	case strings.HasSuffix(login, ".pem"):
		return pulsar.NewAuthenticationTLS(login, strings.Replace(login, ".pem", ".key", 1))
	}
	return pulsar.NewAuthenticationTokenFromFile(login)
}
