package main

import (
	"context"
	"io"
	"log/slog"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
	"github.com/apache/pulsar-client-go/pulsar/log"
)

// This client names a transaction only in the SEND command, and keeps its id in later plain batches. Exactly the
// committed and the plain messages arrive all the same, also when a transaction is open while the broker is killed.
func transactions(b *broker) {
	quiet := log.NewLoggerWithSlog(slog.New(slog.NewTextHandler(io.Discard, nil)))
	options := pulsar.ClientOptions{URL: b.serviceURL, OperationTimeout: patience, EnableTransaction: true, Logger: quiet}
	client := must(pulsar.NewClient(options))
	defer client.Close()
	name, ctx := topic("transactions"), context.Background()
	b.consumer(name, pulsar.Exclusive).Close()
	producer := must(client.CreateProducer(pulsar.ProducerOptions{Topic: name, SendTimeout: -1}))
	write := func(text string) pulsar.Transaction {
		transaction := must(client.NewTransaction(5 * time.Minute))
		must(producer.Send(ctx, &pulsar.ProducerMessage{Payload: []byte(text), Transaction: transaction}))
		return transaction
	}
	check(write("first").Commit(ctx))
	check(write("aborted").Abort(ctx))
	open := write("second")
	kill()
	check(open.Commit(ctx))
	send(producer, []string{"plain"})
	consumer := b.consumer(name, pulsar.Exclusive)
	for _, expected := range []string{"first", "second", "plain"} {
		equal("the next message", expected, string(next(consumer).Payload()))
	}
}
