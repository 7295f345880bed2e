// Reads the first page of a view, and then a filtered page, as a JDBC tool does: java -cp JAR Browse.java URL
import java.sql.*;

public class Browse {
    public static void main(String[] arguments) throws SQLException {
        try (Connection connection = DriverManager.getConnection(arguments[0], "root", "")) {
            Statement statement = connection.createStatement();
            statement.setMaxRows(200);
            for (String filter : new String[] {"", " WHERE namespace = 'demo.greet'"}) {
                ResultSet rows = statement.executeQuery("SELECT * FROM all_tasks" + filter);
                if (!rows.isBeforeFirst()) throw new SQLException("the page is empty" + filter);
                while (rows.next()) System.out.println(rows.getString("arguments"));
            }
        }
    }
}
