import com.datastax.oss.pulsar.jms.selectors.SelectorSupport;
import java.io.*;
import java.nio.charset.StandardCharsets;
import java.util.*;
import java.util.function.Function;
import java.util.stream.Collectors;
import org.apache.rocketmq.filter.FilterFactory;
import org.apache.rocketmq.filter.expression.*;

/**
 * Prints random selectors as JSON lines, each with properties and the result of another engine. The dialect "jms" uses
 * ActiveMQ's engine as pulsar-jms ships it, and the dialect "text" uses RocketMQ's.
 *
 * <p>Usage: java -cp JARS Selectors.java COUNT [SEED]. The program prints COUNT cases of each dialect.
 *
 * <p>The generator leaves out the cases in which Magnetar differs on purpose:
 * <ul>
 * <li>The right side of = and &lt;&gt; is never missing, because both engines then depart from the specification.
 * <li>NOT is followed by parentheses or a boolean, because both engines bind it too tightly.
 * <li>Arithmetic neither overflows nor divides by zero.
 * <li>Arithmetic ends with "+ 0", which turns -0.0 into 0.0. ActiveMQ tells them apart, unlike Java's operators.
 * <li>The text dialect has no arithmetic or LIKE, and compares a number only with text that RocketMQ can convert.
 * </ul>
 *
 * <p>The generator also avoids two defects. ActiveMQ fails when a byte, short or float is negated or stands on the right
 * of a wider number, so these types appear only on the left. RocketMQ refuses the literal 0.0.
 */
public class Selectors {
    static final List<String> WORDS = List.of("", "a", "abc", "ABC", "abcabc", "a_c", "a%c", "a.c", "a c", "it's", "gr\u00fcn", "5", "true", "a\\c");

    final Random random;
    final boolean jms;
    final Map<String, Object> properties = new TreeMap<>();

    Selectors(Random random, boolean jms) {
        this.random = random;
        this.jms = jms;
        // The properties n, f, s and b are always present, and the others can be missing.
        for (String name : List.of("n", "m", "N")) put(name, integer());
        for (String name : List.of("f", "g")) put(name, fraction());
        if (jms) put("narrow", pick(List.<Object>of((byte) random.nextInt(-3, 8), (short) random.nextInt(-3, 8), (float) fraction())));
        for (String name : List.of("s", "order_id", "TAGS")) put(name, pick(WORDS));
        for (String name : List.of("b", "c")) put(name, random.nextBoolean());
    }

    void put(String name, Object value) {
        if (List.of("n", "f", "s", "b").contains(name) || chance(70)) properties.put(name, jms ? value : value.toString());
    }

    Object integer() {
        int value = random.nextInt(-3, 8);
        return chance(30) ? (Object) (long) value : (Object) value;
    }

    /** Returns a multiple of a quarter, which float and double both hold exactly. */
    double fraction() {
        return random.nextInt(-6, 20) / 4.0;
    }

    String selector() {
        if (!chance(5)) return condition(random.nextInt(4));
        String valid = "(" + condition(1) + ")";
        return pick(List.of(valid + " AND", "OR " + valid, "(" + valid, valid + " AND s > 'a'", valid + " OR m = NULL",
                valid + " AND n IN (5)", valid + " OR n != 4", valid + " AND s = \"abc\"", valid + " AND s IN ()",
                valid + " AND n BETWEEN 1", valid + " OR s = 'abc", valid + " AND n = = 1", valid + " AND b > TRUE", valid + " AND s IS 5"));
    }

    String condition(int depth) {
        if (depth == 0) return test();
        return switch (random.nextInt(6)) {
            case 0, 1 -> condition(depth - 1) + keyword("AND") + condition(depth - 1);
            case 2, 3 -> condition(depth - 1) + keyword("OR") + condition(depth - 1);
            case 4 -> keyword("NOT").stripLeading() + "(" + condition(depth - 1) + ")";
            default -> "(" + condition(depth - 1) + ")";
        };
    }

    String test() {
        String equality = pick(List.of(" = ", " <> ", "=", "<>"));
        String order = pick(List.of(" < ", " <= ", " > ", " >= ", "<", ">="));
        String not = chance(30) ? keyword("NOT").stripTrailing() : "";
        String text = pick(List.of("s", "s", "order_id", "TAGS", "absent"));
        String any = pick(List.of("n", "m", "N", "f", "g", "s", "order_id", "b", "c", "absent", "narrow", "narrow"));
        boolean whole = chance(60);
        if (jms && chance(15)) return extension(equality, text);
        return switch (random.nextInt(11)) {
            case 0 -> number(whole) + equality + (jms && chance(30) ? pick(List.of("n", "f")) : literal(whole));
            case 1 -> number(whole) + order + (jms ? number(chance(60)) : literal(whole));
            case 2 -> literal(whole) + order + number(whole);
            case 3 -> {
                int low = random.nextInt(-3, 5);
                String point = whole ? "" : ".5";
                // RocketMQ refuses bounds in the wrong order.
                int high = low + random.nextInt(jms ? -1 : 0, 5);
                yield number(whole) + not + keyword("BETWEEN") + low + point + keyword("AND") + high + point;
            }
            case 4 -> text + equality + (chance(20) ? "s" : string());
            case 5 -> text + not + keyword("IN") + "(" + string() + (", " + string()).repeat(random.nextInt(2)) + "," + string() + ")";
            case 6 -> any + keyword("IS").stripTrailing() + not + keyword("NULL").stripTrailing();
            case 7 -> pick(List.of("b", "c")) + equality + pick(List.of("TRUE", "FALSE", "true", "False"));
            case 8, 9 -> jms ? text + not + keyword("LIKE") + pattern()
                    : text + not + keyword(pick(List.of("CONTAINS", "STARTSWITH", "ENDSWITH"))) + quote(pick(List.of("a", "c", "bc", "abc", "'", "\u00fc", "%")));
            // These comparisons can have operands of unlike types.
            default -> jms ? pick(List.of("b", "NOT c", "TRUE", "FALSE", any + equality + string(), any + equality + literal(whole), any + order + literal(whole)))
                    : pick(List.of("TRUE", "FALSE", any + equality + string()));
        };
    }

    /** Returns a test with one of ActiveMQ's additions to the specification. */
    String extension(String equality, String text) {
        String regex = quote(pick(List.of("a", "^a", "c$", "b*", "[a-b]+", "a.c", "(?i)abc", "\\w\\W", "\\s|_", "(ab)?c", "")));
        return switch (random.nextInt(6)) {
            case 0 -> pick(List.of("n", "m", "f")) + " % " + pick(List.of("2", "3", "0.5")) + " + 0" + equality + literal(true);
            case 1 -> text + " + " + pick(List.of("''", "'abc'", "n", "b")) + equality + string();
            case 2 -> "REGEX(" + regex + ", " + text + ")";
            case 3 -> "REPLACE(s, " + regex + ", " + pick(List.of("''", "'a'", "'$0$0'")) + ")" + equality + string();
            case 4 -> "INLIST(SPLIT(s, " + regex + pick(List.of("", ", 2", ", -1")) + "), " + string() + ")";
            default -> "INLIST(MAKELIST(" + string() + ", s), " + text + ")";
        };
    }

    String number(boolean whole) {
        String name = pick(whole ? List.of("n", "n", "m", "N") : List.of("f", "g"));
        return jms && chance(40) ? arithmetic(2) + " + 0" : name;
    }

    String arithmetic(int depth) {
        if (depth == 0) return chance(60) ? pick(List.of("n", "m", "f", "g")) : literal(chance(70));
        return switch (random.nextInt(6)) {
            case 0, 1, 2 -> arithmetic(depth - 1) + pick(List.of(" + ", " - ", " * ")) + arithmetic(depth - 1);
            case 3 -> arithmetic(depth - 1) + " / " + pick(List.of("2", "4", "0.5"));
            case 4 -> "(" + arithmetic(depth - 1) + ")";
            default -> "-" + pick(List.of("n", "m", "f"));
        };
    }

    /** Returns a number. RocketMQ can compare a property that has a fraction only with a literal that has one too. */
    String literal(boolean whole) {
        if (whole && chance(85)) return "" + random.nextInt(-3, 8);
        double value = fraction();
        return chance(10) || value == 0 && !jms ? pick(List.of("1e0", "2.5E0", "25e-1", ".5", "3.")) : "" + value;
    }

    String pattern() {
        boolean escapes = chance(25);
        StringBuilder pattern = new StringBuilder();
        List<String> parts = new ArrayList<>(List.of("%", "%", "%", "_", "_", "a", "a", "b", "c", "abc", ".", "\u00fc", "'", "\\"));
        if (escapes) parts.addAll(List.of("!_", "!%", "a!_", "a!%"));
        for (int i = random.nextInt(1, 5); i > 0; i--) pattern.append(pick(parts));
        return quote(pattern.toString()) + (escapes ? keyword("ESCAPE") + "'!'" : "");
    }

    String string() {
        return quote(chance(30) ? properties.get("s").toString() : pick(WORDS));
    }

    static String quote(String text) {
        return "'" + text.replace("'", "''") + "'";
    }

    String keyword(String word) {
        return (chance(3) ? "\t " : " ") + (chance(20) ? word.toLowerCase(Locale.ROOT) : word) + " ";
    }

    boolean chance(int percent) {
        return random.nextInt(100) < percent;
    }

    <T> T pick(List<T> items) {
        return items.get(random.nextInt(items.size()));
    }

    String activeMq(String selector) {
        SelectorSupport compiled;
        try {
            compiled = SelectorSupport.build(selector, true);
        } catch (Exception error) {
            return "refused";
        }
        try {
            return "" + compiled.matches((Function<String, Object>) properties::get);
        } catch (Exception error) {
            return "error";
        }
    }

    String rocketMq(String selector) {
        Expression compiled;
        try {
            compiled = FilterFactory.INSTANCE.get("SQL92").compile(selector);
        } catch (Exception error) {
            return "refused";
        }
        try {
            return "" + Boolean.TRUE.equals(compiled.evaluate(new EvaluationContext() {
                public Object get(String name) {
                    return properties.get(name);
                }

                public Map<String, Object> keyValues() {
                    return properties;
                }
            }));
        } catch (Exception error) {
            return "error";
        }
    }

    String line() {
        String selector = selector();
        Map<String, String> texts = new TreeMap<>();
        properties.forEach((name, value) -> {
            texts.put(name, value.toString());
            String type = value instanceof Integer ? "int" : value.getClass().getSimpleName().toLowerCase(Locale.ROOT);
            if (jms) texts.put(name + "_jsmtype", type);
        });
        String pairs = texts.entrySet().stream().map(e -> json(e.getKey()) + ":" + json(e.getValue())).collect(Collectors.joining(","));
        return "{\"dialect\":\"%s\",\"selector\":%s,\"properties\":{%s},\"result\":\"%s\"}"
                .formatted(jms ? "jms" : "text", json(selector), pairs, jms ? activeMq(selector) : rocketMq(selector));
    }

    static String json(String text) {
        return "\"" + text.replace("\\", "\\\\").replace("\"", "\\\"").replace("\t", "\\t") + "\"";
    }

    public static void main(String[] args) {
        int count = Integer.parseInt(args[0]);
        long seed = args.length > 1 ? Long.parseLong(args[1]) : 1;
        PrintWriter out = new PrintWriter(System.out, false, StandardCharsets.UTF_8);
        for (boolean jms : new boolean[] {true, false}) {
            Random random = new Random(seed);
            for (int i = 0; i < count; i++) out.println(new Selectors(random, jms).line());
        }
        out.flush();
    }
}
