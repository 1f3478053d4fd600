import java.sql.DriverManager;
import java.sql.SQLException;
import java.nio.file.Files;
import java.nio.file.Path;

/** Begins a transfer when the file in its argument exists. Prints the code of its timeout, and the balance after its rollback. */
class Timeout {
    public static void main(String[] arguments) throws Exception {
        var url = "jdbc:postgresql://127.0.0.1:" + System.getenv("PGPORT") + "/postgres?preferQueryMode=" + arguments[1];
        var connection = DriverManager.getConnection(url, System.getenv("PGUSER"), System.getenv("PGPASSWORD"));
        // The router reads a session that has changed a setting, at the latest after eight more transactions.
        for (int round = 0; round < 20; round++) connection.createStatement().execute("SELECT pg_sleep(0.1)");
        connection.setAutoCommit(false);
        var debit = connection.prepareStatement("UPDATE account SET balance = balance - 100");
        debit.setQueryTimeout(1);
        System.out.println("connected");
        while (!Files.exists(Path.of(arguments[0]))) Thread.sleep(20);
        try {
            debit.executeUpdate();
        } catch (SQLException error) {
            System.out.println(error.getSQLState());
        }
        connection.rollback();
        var balance = connection.createStatement().executeQuery("TABLE account");
        balance.next();
        System.out.println("balance " + balance.getInt(1));
    }
}
