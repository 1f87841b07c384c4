package magnetar;

import java.util.Arrays;
import org.testng.IExecutionListener;
import org.testng.ITestListener;
import org.testng.ITestResult;

/**
 * Prints a line for each test: {@code outcome Passed|Failed|Skipped Class.method}, then its parameters and the reason. The exit
 * status tells of failures alone.
 */
public final class Outcomes implements ITestListener, IExecutionListener {
    private volatile boolean failed;

    @Override
    public void onExecutionFinish() {
        System.exit(failed ? 1 : 0);
    }

    @Override
    public void onTestSuccess(ITestResult result) {
        print("Passed", result);
    }

    @Override
    public void onTestFailure(ITestResult result) {
        failed = true;
        print("Failed", result);
        result.getThrowable().printStackTrace();
    }

    @Override
    public void onTestSkipped(ITestResult result) {
        print("Skipped", result);
    }

    private static void print(String outcome, ITestResult result) {
        String name = result.getTestClass().getRealClass().getSimpleName() + "." + result.getName();
        String reason = result.getThrowable() == null ? "" : result.getThrowable().toString().replace('\n', ' ');
        System.out.println("outcome " + outcome + " " + name + " " + Arrays.toString(result.getParameters()) + " " + reason);
    }
}
