// Scenarios for RocketMQ's remoting protocol with rocketmq-client-go.
//
// Usage: rocketmq NAMESERVER [SCENARIO...]. The name server must be an IP address with a port. The optional environment
// variables are ROCKETMQ_ACCESS_KEY, ROCKETMQ_SECRET_KEY and ROCKETMQ_SECURITY_TOKEN.
package main

import (
	"context"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
	"github.com/apache/rocketmq-client-go/v2/rlog"
)

const timeout = 25 * time.Second

var (
	ctx         = context.Background()
	nameServer  primitive.NsResolver
	credentials = primitive.Credentials{
		AccessKey:     os.Getenv("ROCKETMQ_ACCESS_KEY"),
		SecretKey:     os.Getenv("ROCKETMQ_SECRET_KEY"),
		SecurityToken: os.Getenv("ROCKETMQ_SECURITY_TOKEN"),
	}
	scenarios = map[string]func(topic string){"send": send, "batch": batch, "ordered": ordered, "transaction": transaction}
)

// send covers the three ways of sending, a compressed body, and a push consumer with a tag filter.
func send(topic string) {
	sender := newProducer(topic)
	large := strings.Repeat("0123456789", 10240)
	equal(primitive.SendOK, must(sender.SendSync(ctx, message(topic, "filtered").WithTag("other"))).Status, "status")
	must(sender.SendSync(ctx, message(topic, "sync")))
	must(sender.SendSync(ctx, message(topic, large)))
	done := make(chan error, 1)
	check(sender.SendAsync(ctx, func(_ context.Context, _ *primitive.SendResult, err error) { done <- err }, message(topic, "async")))
	check(<-done)
	check(sender.SendOneWay(ctx, message(topic, "one-way")))
	bodies := slices.Sorted(slices.Values(take(consume(topic), 4)))
	equal(true, bodies[0] == large, "whether the large body is intact")
	equal([]string{"async", "one-way", "sync"}, bodies[1:], "bodies")
}

func batch(topic string) {
	sender := newProducer(topic, producer.WithQueueSelector(producer.NewManualQueueSelector()))
	// The first message creates the topic and shows the name of a broker.
	queue := must(newProducer(topic).SendSync(ctx, message(topic, "m0"))).MessageQueue
	var messages []*primitive.Message
	for _, body := range []string{"m1", "m2", "m3", "m4"} {
		next := message(topic, body)
		next.Queue = queue
		messages = append(messages, next)
	}
	equal(1, must(sender.SendSync(ctx, messages[:3]...)).QueueOffset, "offset of the batch")
	equal(4, must(sender.SendSync(ctx, messages[3])).QueueOffset, "offset after the batch")
	equal([]string{"m0", "m1", "m2", "m3", "m4"}, slices.Sorted(slices.Values(take(consume(topic), 5))), "bodies")
}

func ordered(topic string) {
	sender := newProducer(topic, producer.WithQueueSelector(producer.NewHashQueueSelector()))
	expected := map[string][]string{}
	for i := range 30 {
		key := string(rune('a' + i%3))
		body := fmt.Sprint(key, i)
		must(sender.SendSync(ctx, message(topic, body).WithShardingKey(key)))
		expected[key] = append(expected[key], body)
	}
	actual := map[string][]string{}
	for _, body := range take(consume(topic, consumer.WithConsumerOrder(true)), 30) {
		actual[body[:1]] = append(actual[body[:1]], body)
	}
	equal(expected, actual, "order")
}

// decider decides each transaction by the body of its message.
type decider struct{ checked chan string }

func (decider) ExecuteLocalTransaction(message *primitive.Message) primitive.LocalTransactionState {
	if strings.HasPrefix(string(message.Body), "checked") {
		return primitive.UnkonwnState
	}
	return decision(message.Body)
}

func (d decider) CheckLocalTransaction(message *primitive.MessageExt) primitive.LocalTransactionState {
	d.checked <- string(message.Body)
	return decision(message.Body)
}

func decision(body []byte) primitive.LocalTransactionState {
	if strings.HasSuffix(string(body), "commit") {
		return primitive.CommitMessageState
	}
	return primitive.RollbackMessageState
}

func transaction(topic string) {
	listener := decider{make(chan string, 100)}
	sender := must(rocketmq.NewTransactionProducer(listener, producerOptions(topic)...))
	check(sender.Start())
	for _, body := range []string{"rollback", "commit", "checked rollback", "checked commit"} {
		half := message(topic, body)
		if strings.HasPrefix(body, "checked") {
			half.WithProperty("CHECK_IMMUNITY_TIME_IN_SECONDS", "2")
		}
		must(sender.SendMessageInTransaction(ctx, half))
	}
	// A broker may check the same message more than once.
	checked := map[string]bool{}
	for len(checked) < 2 {
		checked[take(listener.checked, 1)[0]] = true
	}
	equal([]string{"checked commit", "checked rollback"}, slices.Sorted(maps.Keys(checked)), "check-backs")
	equal([]string{"checked commit", "commit"}, slices.Sorted(slices.Values(take(consume(topic), 2))), "bodies")
}

func producerOptions(topic string) []producer.Option {
	return []producer.Option{
		producer.WithNsResolver(nameServer), producer.WithCredentials(credentials), producer.WithGroupName("producer-" + topic),
		producer.WithInstanceName(unique(topic)), producer.WithSendMsgTimeout(10 * time.Second),
	}
}

func newProducer(topic string, options ...producer.Option) rocketmq.Producer {
	sender := must(rocketmq.NewProducer(append(producerOptions(topic), options...)...))
	check(sender.Start())
	return sender
}

// consume starts a push consumer and returns the bodies that it receives.
func consume(topic string, options ...consumer.Option) chan string {
	bodies := make(chan string, 100)
	receiver := must(rocketmq.NewPushConsumer(append(options,
		consumer.WithNsResolver(nameServer), consumer.WithCredentials(credentials), consumer.WithGroupName("group-"+topic),
		consumer.WithInstance(unique(topic)), consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset))...))
	check(receiver.Subscribe(topic, consumer.MessageSelector{Type: consumer.TAG, Expression: "wanted"},
		func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
			for _, message := range messages {
				bodies <- string(message.Body)
			}
			return consumer.ConsumeSuccess, nil
		}))
	check(receiver.Start())
	return bodies
}

func take(from chan string, count int) []string {
	var taken []string
	deadline := time.After(timeout)
	for len(taken) < count {
		select {
		case body := <-from:
			taken = append(taken, body)
		case <-deadline:
			panic(fmt.Sprintf("timed out after %d of %d messages", len(taken), count))
		}
	}
	return taken
}

func message(topic, body string) *primitive.Message {
	return primitive.NewMessage(topic, []byte(body)).WithTag("wanted")
}

func unique(prefix string) string {
	return fmt.Sprintf("%s-%x", prefix, time.Now().UnixNano())
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func equal(expected, actual any, what string) {
	if fmt.Sprint(expected) != fmt.Sprint(actual) {
		panic(fmt.Sprintf("%s: expected %v, got %v", what, expected, actual))
	}
}

func run(name string) (passed bool) {
	defer func() {
		if failure := recover(); failure != nil {
			fmt.Printf("FAIL %s: %v\n", name, failure)
		}
	}()
	start := time.Now()
	scenarios[name](unique("go-" + name))
	fmt.Printf("ok   %s (%.1f s)\n", name, time.Since(start).Seconds())
	return true
}

func main() {
	names := slices.Sorted(maps.Keys(scenarios))
	if len(os.Args) < 2 || slices.ContainsFunc(os.Args[2:], func(name string) bool { return scenarios[name] == nil }) {
		fmt.Fprintln(os.Stderr, "usage: rocketmq NAMESERVER [SCENARIO...]; the scenarios are", names)
		os.Exit(2)
	}
	if len(os.Args) > 2 {
		names = os.Args[2:]
	}
	if os.Getenv("ROCKETMQ_GO_LOG_LEVEL") == "" {
		rlog.SetLogLevel("fatal")
	}
	nameServer = primitive.NewPassthroughResolver([]string{os.Args[1]})
	results := make([]bool, len(names))
	var running sync.WaitGroup
	for i, name := range names {
		running.Add(1)
		go func() {
			defer running.Done()
			results[i] = run(name)
		}()
	}
	running.Wait()
	if slices.Contains(results, false) {
		os.Exit(1)
	}
}
